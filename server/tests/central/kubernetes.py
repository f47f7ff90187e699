"""A real API server on loopback, and Helm."""

import base64
import json
import secrets

import yaml
from support import HOST, SERVER, Authority, request, run, spawn, wait_for, write

CHART = SERVER / "chart"
RELEASE = "peerlimit"
PORT = 6443
# The group and the plural of each kind that the chart renders.
KINDS = {
    "ConfigMap": ("api/v1", "configmaps"),
    "Secret": ("api/v1", "secrets"),
    "Service": ("api/v1", "services"),
    "Deployment": ("apis/apps/v1", "deployments"),
    "StatefulSet": ("apis/apps/v1", "statefulsets"),
    "PodDisruptionBudget": ("apis/policy/v1", "poddisruptionbudgets"),
    "NetworkPolicy": ("apis/networking.k8s.io/v1", "networkpolicies"),
    "ServiceMonitor": ("apis/monitoring.coreos.com/v1", "servicemonitors"),
    "PrometheusRule": ("apis/monitoring.coreos.com/v1", "prometheusrules"),
}


def rendered(values, release=RELEASE, chart=CHART, namespace="default"):
    """Returns the objects that `helm template` prints."""
    options = ["--namespace", namespace, "--values", write("values.json", json.dumps(values))]
    return [item for item in yaml.safe_load_all(run("helm", "template", release, chart, *options).stdout) if item]


class Api:
    def __init__(self):
        authority, self.token = Authority("api-ca"), secrets.token_hex()
        files = {name: write(f"api/{name}", text) for name, text in authority.issue("api").items()}
        self.tls = authority.client("test")
        store = "http://127.0.0.1:2379"
        spawn("etcd", "etcd", "--unsafe-no-fsync", "--listen-client-urls", store, "--advertise-client-urls", store)
        options = {
            "etcd-servers": store,
            "bind-address": "127.0.0.1",
            "secure-port": PORT,
            "advertise-address": HOST,
            "service-cluster-ip-range": "10.96.0.0/16",
            "tls-cert-file": files["tls.crt"],
            "tls-private-key-file": files["tls.key"],
            "token-auth-file": write("api/tokens", f"{self.token},test,test,system:masters\n"),
            "service-account-issuer": "https://127.0.0.1",
            "service-account-key-file": files["tls.crt"],
            "service-account-signing-key-file": files["tls.key"],
            # No controller creates the default account, or finds that a node is ready.
            "disable-admission-plugins": "ServiceAccount,TaintNodesByCondition",
        }
        spawn("api", "kube-apiserver", *(f"--{name}={value}" for name, value in options.items()))
        cluster = {"server": f"https://127.0.0.1:{PORT}", "certificate-authority": str(files["ca.crt"])}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self.config = write("api/config", json.dumps(config))
        self.config.chmod(0o600)
        wait_for("the API server", lambda: self.send("GET", "readyz")[0] == 200)
        for kind in ("ServiceMonitor", "PrometheusRule"):
            self._define(kind)

    def _define(self, kind):
        """Defines a kind of the Prometheus Operator, without its schema."""
        (path, plural), group = KINDS[kind], "monitoring.coreos.com"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        version = {"name": "v1", "served": True, "storage": True, "schema": schema}
        spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": [version]}
        definition = {"metadata": {"name": f"{plural}.{group}"}, "spec": spec}
        self.call("POST", "apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
        wait_for(kind, lambda: plural in self.send("GET", path)[1])

    def send(self, method, path, body=None):
        patch = "apply-patch+yaml" if "fieldManager" in path else "merge-patch+json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": f"application/{patch if method == 'PATCH' else 'json'}"}
        return request("127.0.0.1", PORT, f"/{path}", method, body, headers, self.tls)

    def call(self, method, path, body=None):
        status, text = self.send(method, path, body)
        assert status < 300, f"{method} {path}: {text}"
        return json.loads(text)


class Namespace:
    """A new namespace that admits only pods of the security standard `restricted`, or else `default`, as it is."""

    def __init__(self, api, name):
        self.api, self.name = api, name
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        if name != "default":
            api.call("POST", "api/v1/namespaces", {"metadata": {"name": name, "labels": labels}})

    def _path(self, kind):
        return "{0}/namespaces/{2}/{1}".format(*KINDS[kind], self.name)

    def helm(self, command, values=None, chart=CHART):
        chart = [] if values is None else [chart, "--values", write("values.json", json.dumps(values))]
        result = run("helm", command, RELEASE, *chart, "--namespace", self.name, "--kubeconfig", self.api.config)
        assert not result.stderr, result.stderr
        return result.stdout

    def sync(self, values):
        """Applies the output of `helm template`, as Argo CD does. Returns the kinds that are rejected."""

        def is_accepted(item):
            path = f"{self._path(item['kind'])}/{item['metadata']['name']}?fieldManager=sync"
            return self.api.send("PATCH", path, item)[0] < 300

        return [item["kind"] for item in rendered(values, namespace=self.name) if not is_accepted(item)]

    def objects(self):
        """Returns the objects of the release, by kind and name."""
        query = f"?labelSelector=app.kubernetes.io/instance={RELEASE}"
        lists = {kind: self.api.call("GET", self._path(kind) + query)["items"] for kind in KINDS}
        return {(kind, item["metadata"]["name"]): item for kind, items in lists.items() for item in items}

    def delete(self, kind):
        """Deletes the release's object of this kind."""
        self.api.call("DELETE", f"{self._path(kind)}/{RELEASE}")

    def put(self, kind, name, files):
        """Creates or replaces a ConfigMap or a Secret."""
        body = {"metadata": {"name": name}, "stringData" if kind == "Secret" else "data": files}
        if self.api.send("POST", self._path(kind), body)[0] != 201:
            self.api.call("PUT", f"{self._path(kind)}/{name}", body)

    def files(self, kind, name):
        data = self.api.call("GET", f"{self._path(kind)}/{name}")["data"]
        return {key: base64.b64decode(text).decode() if kind == "Secret" else text for key, text in data.items()}

    def pod(self):
        """Returns a pod of the release, as the API server admits it."""
        (workload,) = (item for (kind, _), item in self.objects().items() if kind in ("Deployment", "StatefulSet"))
        pod = workload["spec"]["template"]
        pod["metadata"]["name"] = "pod"
        for claim in workload["spec"].get("volumeClaimTemplates", []):
            name = claim["metadata"]["name"]
            pod["spec"]["volumes"].append({"name": name, "persistentVolumeClaim": {"claimName": name}})
        return self.api.call("POST", f"api/v1/namespaces/{self.name}/pods?dryRun=All", pod)
