"""The checks of .ci/kubernetes. Run that script instead of this one: it installs the dependencies."""

import copy
import pathlib
import re
import sys

import kubernetes_validate
import yaml

HOME = pathlib.Path("examples/kubernetes")
# The oldest and the newest supported version. 1.30 is the first one in which the preStop action `sleep` is enabled by
# default.
VERSIONS = ["1.30", "1.37"]
# The maximum time that `Limiter::close` takes, in seconds.
CLOSE = 3
# The longest time for which common clusters cache a DNS answer, in seconds.
DNS_CACHE = 30
# Only the StatefulSet sets these variables.
SNAPSHOT_VARIABLES = {"SNAPSHOT", "DIGEST_SECRET"}

failures = []


def check(holds, what):
    if not holds:
        failures.append(what)


def is_valid(document, version):
    try:
        kubernetes_validate.validate(document, version, strict=True)
    except kubernetes_validate.ValidationError as error:
        return False, f"{'.'.join(map(str, error.absolute_path))}: {error.message}"
    return True, ""


def documents(pattern):
    for path in sorted(HOME.glob(pattern)):
        for document in yaml.safe_load_all(path.read_text()):
            yield path, document


def schemas(found):
    for path, document in found:
        for version in VERSIONS:
            valid, reason = is_valid(document, version)
            check(valid, f"{path}, Kubernetes {version}: {reason}")


def validator_detects_errors(deployment):
    """Checks that the validation detects errors. Otherwise a broken validator would go unnoticed."""

    def container(document):
        return document["spec"]["template"]["spec"]["containers"][0]

    def misspell(document):
        container(document)["readinesProbe"] = container(document).pop("readinessProbe")

    def mistype(document):
        document["spec"]["replicas"] = "five"

    def forget(document):
        del document["spec"]["selector"]

    for spoil in (misspell, mistype, forget):
        spoilt = copy.deepcopy(deployment)
        spoil(spoilt)
        for version in VERSIONS:
            valid, _ = is_valid(spoilt, version)
            check(not valid, f"the schema of Kubernetes {version} accepts a deployment after {spoil.__name__}()")


def constant(text, name):
    return int(re.search(rf"const {name}: \w+ = (?:Duration::from_secs\()?(\d+)", text)[1])


def fits_the_program(deployment):
    pod = deployment["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    main, settings = (HOME / "main.rs").read_text(), (HOME / "settings.rs").read_text()

    # The program does not read POD_NAMESPACE: the manifest uses it in the values of other variables.
    read = set(re.findall(r'(?:parsed|text)(?:::<\w+>)?\("([A-Z_]+)"', settings))
    # The file LIMITS replaces these two.
    read -= {"RATE_PER_SECOND", "BURST"}
    check(read > SNAPSHOT_VARIABLES, f"settings.rs does not read {sorted(SNAPSHOT_VARIABLES)}")
    read -= SNAPSHOT_VARIABLES
    given = {variable["name"]: variable.get("value") for variable in container["env"]}
    check(read == set(given) - {"POD_NAMESPACE"}, f"settings.rs reads {sorted(read)}, the deployment sets {sorted(given)}")

    ports = {(port["name"], port["containerPort"], port.get("protocol", "TCP")) for port in container["ports"]}
    http, admin, gossip = (constant(settings, name) for name in ("PORT", "ADMIN_PORT", "GOSSIP_PORT"))
    wanted = {("http", http, "TCP"), ("admin", admin, "TCP"), ("gossip-udp", gossip, "UDP"), ("gossip-tcp", gossip, "TCP")}
    check(ports == wanted, f"the deployment has the ports {ports}, but the program uses {wanted}")
    annotated = deployment["spec"]["template"]["metadata"]["annotations"]["prometheus.io/port"]
    check(annotated == str(admin), f"the annotation prometheus.io/port is {annotated}, but metrics are served on {admin}")

    grace = pod["terminationGracePeriodSeconds"]
    needed = container["lifecycle"]["preStop"]["sleep"]["seconds"] + constant(main, "DRAIN") + CLOSE
    check(grace > needed, f"terminationGracePeriodSeconds is {grace}, but the shutdown takes up to {needed} s")

    mounts = {mount["name"]: mount for mount in container["volumeMounts"]}
    check(set(mounts) == {volume["name"] for volume in pod["volumes"]}, "the volumes and the mounts differ")
    for variable, volume in (("KEY_RING", "peerlimit"), ("LIMITS", "limits")):
        check("subPath" not in mounts[volume], f"{volume} is mounted with subPath, so Kubernetes would never update it")
        inside = given[variable].startswith(mounts[volume]["mountPath"] + "/")
        check(inside, f"{variable} is {given[variable]}, outside of the mounted volume")

    dockerfile = (HOME / "Dockerfile").read_text()
    user = f"{pod['securityContext']['runAsUser']}:{pod['securityContext']['runAsGroup']}"
    check(f"\nUSER {user}\n" in dockerfile, f"the Dockerfile does not set the deployment's user {user}")
    check("--example kubernetes " in dockerfile, "the Dockerfile does not build the example")
    exposed = set(re.search(r"\nEXPOSE (.*)", dockerfile)[1].split())
    wanted = {f"{port}/{protocol.lower()}" for _, port, protocol in ports}
    check(exposed == wanted, f"the image exposes {exposed}, but the deployment has {wanted}")


def fit_together(found, deployment):
    labels = deployment["spec"]["template"]["metadata"]["labels"]
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    named = {(port["name"], port.get("protocol", "TCP")): port["containerPort"] for port in container["ports"]}
    check(deployment["spec"]["selector"]["matchLabels"] == labels, "the deployment's selector does not match its pods")
    for path, document in found:
        spec = document.get("spec")
        if document["kind"] == "Service":
            check(spec["selector"] == labels, f"{path}: the selector does not match the deployment's pods")
            for port in spec["ports"]:
                at = named.get((port["targetPort"], port.get("protocol", "TCP")))
                check(at is not None, f"{path}: the pods have no port {port['targetPort']}")
                headless = spec.get("clusterIP") == "None"
                check(not headless or at == port["port"], f"{path}: port and targetPort differ, but the service is headless")
        if document["kind"] == "PodDisruptionBudget":
            check(spec["selector"]["matchLabels"] == labels, f"{path}: the selector does not match the deployment's pods")
        if document["kind"] == "NetworkPolicy":
            check(spec["podSelector"]["matchLabels"] == labels, f"{path}: the selector does not match the deployment's pods")
            open_to = {(port["port"], port["protocol"]) for rule in spec["ingress"] for port in rule["ports"]}
            wanted = {(number, protocol) for (_, protocol), number in named.items()}
            check(open_to == wanted, f"{path} allows the ports {open_to}, but the pods have {wanted}")

    peers = {path.stem: document for path, document in found if "service-peers" in path.name}
    usual, other = peers["service-peers"], copy.deepcopy(peers["service-peers-ready-only"])
    name = usual["metadata"]["name"]
    given = {variable["name"]: variable.get("value") for variable in container["env"]}
    check(given["PEERS"].startswith(f"{name}."), f"PEERS is {given['PEERS']}, but the service for peers is called {name}")
    (limits,) = (document for _, document in found if document["kind"] == "ConfigMap")
    volumes = deployment["spec"]["template"]["spec"]["volumes"]
    mounted = [volume["configMap"]["name"] for volume in volumes if "configMap" in volume]
    check(mounted == [limits["metadata"]["name"]], f"the deployment mounts {mounted}, not the ConfigMap with the limits")
    check(given["LIMITS"].split("/")[-1] in limits["data"], f"LIMITS is {given['LIMITS']}, but the ConfigMap has no such file")
    check(other["spec"].pop("publishNotReadyAddresses") is False, "service-peers-ready-only publishes pods that are not ready")
    other["spec"]["publishNotReadyAddresses"] = True
    check(usual == other, "the two services for peers differ in more than publishNotReadyAddresses")


def sidecar_fits_together(found):
    """The tests of the server start it with the sidecar's arguments and rules."""
    kinds = {document["kind"]: document for _, document in found}
    template = kinds["Deployment"]["spec"]["template"]
    pod, labels = template["spec"], template["metadata"]["labels"]
    (sidecar,) = pod["initContainers"]
    options = dict(argument.split("=", 1) for argument in sidecar["args"][1:])
    service, policy = kinds["Service"], kinds["NetworkPolicy"]["spec"]
    selectors = [kinds["Deployment"]["spec"]["selector"], policy["podSelector"], {"matchLabels": service["spec"]["selector"]}]
    check(all(selector["matchLabels"] == labels for selector in selectors), "sidecar: a selector does not match the pods")
    check(options["--dns"].startswith(service["metadata"]["name"] + "."), "sidecar: --dns does not name the service")

    def numbers(ports, name):
        return {(port[name], port.get("protocol", "TCP")) for port in ports}

    debug, gossip = int(options["--debug-port"]), int(options["--dns"].rsplit(":")[-1])
    ports = numbers(sidecar["ports"], "containerPort")
    check(ports == {(debug, "TCP"), (gossip, "TCP"), (gossip, "UDP")}, f"sidecar: the ports {ports} differ from the arguments")
    check(template["metadata"]["annotations"]["prometheus.io/port"] == str(debug), "sidecar: Prometheus scrapes another port")
    allowed = numbers((port for rule in policy["ingress"] for port in rule["ports"]), "port")
    check(ports <= allowed, f"sidecar: the network policy blocks {ports - allowed}")

    mounts = {mount["name"]: mount["mountPath"] for mount in sidecar["volumeMounts"] if "subPath" not in mount}
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    check(set(mounts) == set(volumes), "sidecar: a volume is not mounted as a folder")
    check(sidecar["args"][0] == mounts["rules"], "sidecar: the first argument is not the folder of the rules")
    check(options["--secret-file"].startswith(mounts["secret"] + "/"), "sidecar: --secret-file is outside of its volume")
    check(volumes["rules"]["configMap"]["name"] == kinds["ConfigMap"]["metadata"]["name"], "sidecar: wrong ConfigMap")
    user = "{runAsUser}:{runAsGroup}".format(**sidecar["securityContext"])
    check(f"\nUSER {user}\n" in pathlib.Path("server/Dockerfile").read_text(), f"sidecar: the image's user is not {user}")


def adds_only_a_volume_and_a_delay(stateful_set, deployment):
    spec = copy.deepcopy(stateful_set["spec"])
    (container,) = spec["template"]["spec"]["containers"]
    (claim,) = spec["volumeClaimTemplates"]
    mount = container["volumeMounts"].pop(0)
    check(mount["name"] == claim["metadata"]["name"] and not mount.get("readOnly"), "the claim is not mounted for writing")
    added = {variable["name"]: variable.get("value") for variable in container["env"][-len(SNAPSHOT_VARIABLES) :]}
    del container["env"][-len(SNAPSHOT_VARIABLES) :]
    check(set(added) == SNAPSHOT_VARIABLES, f"the StatefulSet adds the variables {sorted(added)}")
    check(added.get("SNAPSHOT", "").startswith(mount["mountPath"] + "/"), "SNAPSHOT is outside of the claimed volume")
    delay = container["readinessProbe"].pop("initialDelaySeconds", 0)
    check(delay >= DNS_CACHE, "a rollout of the StatefulSet can outrun a DNS cache")
    for field in ("template", "selector", "replicas"):
        check(spec[field] == deployment["spec"][field], f"the StatefulSet and the deployment differ in their {field}")


def needed_variables(program: str) -> set[str]:
    return set(re.findall(r'var\("(\w+)"\)\?', program))


def services_are_interchangeable() -> None:
    """Each service must start under the page's manifest, and join the cluster of "Deploying"."""
    guide = pathlib.Path("src/guide")
    deploying = (guide / "deploying.md").read_text()
    (settings,) = re.findall(r" +\.cluster\(.*\n +\.bind\(.*\n", deploying)
    for path in [pathlib.Path("README.md"), *sorted(guide.glob("*.md"))]:
        for program in re.findall(r"```rust.*?```", path.read_text(), re.DOTALL):
            if 'var("PEERS")' in program:
                check(settings in program, f"{path}: a service has another cluster name, or another default for GOSSIP")
                # "Logins" explains HOPS, which depends on the reader's proxies.
                unknown = needed_variables(program) - needed_variables(deploying) - SNAPSHOT_VARIABLES - {"HOPS"}
                check(not unknown, f"{path}: no manifest sets {sorted(unknown)}")


def guide_fits_its_program():
    """Checks the manifest of the page "Kubernetes" against the program of "Deploying". Returns its documents."""
    path = pathlib.Path("src/guide/kubernetes.md")
    manifest, delayed = re.findall(r"```yaml\n(.*?)```", path.read_text(), re.DOTALL)
    service, deployment = yaml.safe_load_all(manifest)
    program = pathlib.Path("src/guide/deploying.md").read_text()
    template = deployment["spec"]["template"]
    (container,) = template["spec"]["containers"]
    given = {variable["name"]: variable.get("value") for variable in container["env"]}
    check(set(given) == needed_variables(program), f"{path}: the program needs other variables")
    gossip = re.search(r'var\("GOSSIP"\)\.unwrap_or\("0.0.0.0:(\d+)"', program)[1]
    check(re.fullmatch(rf"{service['metadata']['name']}\..*\.:{gossip}", given["PEERS"]), f"{path}: PEERS is wrong")
    selectors = [service["spec"]["selector"], deployment["spec"]["selector"]["matchLabels"]]
    check(selectors == [template["metadata"]["labels"]] * 2, f"{path}: a selector does not match the pods")
    drain = int(re.search(r"limiter\.run\(Duration::from_secs\((\d+)", program)[1])
    needed = container["lifecycle"]["preStop"]["sleep"]["seconds"] + drain + CLOSE
    check(template["spec"]["terminationGracePeriodSeconds"] > needed, f"{path}: the shutdown takes up to {needed} s")

    with_delay = copy.deepcopy(deployment)
    with_delay["spec"]["template"]["spec"]["containers"][0].update(yaml.safe_load(delayed))
    for document in (deployment, with_delay):
        probe = document["spec"]["template"]["spec"]["containers"][0]["readinessProbe"]
        check(given["HTTP"].endswith(f":{probe['tcpSocket']['port']}"), f"{path}: the probe has another port than HTTP")

    *of_program, of_manifest = re.findall(r"```diff\n(.*?)```", path.read_text(), re.DOTALL)
    keeping = pathlib.Path("src/guide/keeping.md").read_text()
    (snapshot_lines,) = re.findall(r"```diff\n(.*?)```", keeping, re.DOTALL)
    check(snapshot_lines in of_program, f'{path}: the program lacks the lines of "Keeping counts"')
    for change in of_manifest.split("\n\n"):
        old, new = ("".join(line[1:] + "\n" for line in change.splitlines() if line[0] != sign) for sign in "+-")
        check(manifest.count(old) == 1, f"{path}: the manifest lacks {old}")
        manifest = manifest.replace(old, new)
    _, stateful_set = yaml.safe_load_all(manifest)
    (container,) = stateful_set["spec"]["template"]["spec"]["containers"]
    added = {variable["name"] for variable in container["env"]} - set(given)
    check(added == SNAPSHOT_VARIABLES, f"{path}: the StatefulSet adds the variables {sorted(added)}")
    check(container["readinessProbe"]["initialDelaySeconds"] >= DNS_CACHE, f"{path}: a rollout can outrun a DNS cache")
    return [(path, document) for document in (service, deployment, with_delay, stateful_set)]


def severities(path):
    groups = yaml.safe_load(path.read_text())["groups"]
    return {rule["alert"]: rule.get("labels", {}).get("severity") for group in groups for rule in group["rules"]}


def alerts_have_a_severity():
    """An alert that the chart has too must have the same severity there."""
    in_chart = severities(pathlib.Path("server/chart/alerts.yaml"))
    for name, severity in severities(HOME / "alerts.yaml").items():
        check(severity in ("warning", "critical"), f"the alert {name} has the severity {severity}, not warning or critical")
        wanted = in_chart.get(name.replace("Peerlimit", "PeerlimitServer"), severity)
        check(severity == wanted, f"the alert {name} has the severity {severity}, but {wanted} in the chart")


found = [*documents("manifests/*.yaml"), *documents("variants/*.yaml")]
(deployment,) = (document for _, document in found if document["kind"] == "Deployment")
schemas(found)
validator_detects_errors(deployment)
fits_the_program(deployment)
fit_together(found, deployment)
(stateful_set,) = (document for _, document in found if document["kind"] == "StatefulSet")
adds_only_a_volume_and_a_delay(stateful_set, deployment)
sidecar = [*documents("sidecar/*.yaml")]
schemas(sidecar)
sidecar_fits_together(sidecar)
printed = guide_fits_its_program()
schemas(printed)
services_are_interchangeable()
for path, document in found + sidecar + printed:
    if document["kind"] == "Deployment":
        check(document["spec"].get("minReadySeconds", 0) >= DNS_CACHE, f"{path}: a rollout can outrun a DNS cache")
alerts_have_a_severity()
for failure in failures:
    print(failure)
if failures:
    sys.exit(1)
print(f"{len(found + sidecar + printed)} documents are valid in Kubernetes {' and '.join(VERSIONS)}, and consistent with each other and the program")
