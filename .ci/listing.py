"""A listing of the public API, made from rustdoc's JSON output with hidden items.

Each line is one fact that a program may rely on, such as a signature, or that an enum has no further variants. A
compatible change only adds lines. Lines name types by their public paths, so moving an item between private modules
changes nothing.
"""

import re

STD = {"std", "core", "alloc"}
# Programs cannot name these traits on stable Rust, and each Rust version has different ones.
UNSTABLE_TRAITS = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}
# The start of a line that defines a path.
DEFINITION = re.compile(r"(?:mod|type|trait|(?:async )?(?:unsafe )?fn|const|static) (\w+(?:::\w+)*)")
# The prefix of a type that has no documented path.
UNNAMED = "_::"


def variant_of(node):
    """Returns the name and the content of an enum value in rustdoc's JSON."""
    return (node, None) if isinstance(node, str) else next(iter(node.items()))


def attributes(item):
    return [attribute["other"] for attribute in item["attrs"] if isinstance(attribute, dict) and "other" in attribute]


def is_hidden(item):
    return "#[doc(hidden)]" in attributes(item)


def features(*items):
    """Returns the features that the `cfg` attributes of the items require, as a suffix for a line."""
    # Skip `any(..)`, which may gain alternatives.
    conditions = " ".join(text for item in items for text in attributes(item) if "CfgTrace" in text and "Any(" not in text)
    names = sorted(set(re.findall(r'name: "feature", value: Some\("([^"]+)"\)', conditions)))
    return f" [{' '.join(names)}]" if names else ""


def angled(parts):
    return f"<{', '.join(parts)}>" if parts else ""


class Listing:
    """The facts of one version of the crate.

    Without `release`, it lists the documented API. With the lines of a release, it lists the paths of that release,
    even if they are hidden by now, and names each type as that release does.
    """

    def __init__(self, doc, release=None):
        self.doc = doc
        self.with_hidden = release is not None
        released = {match[1] for line in release or () if (match := DEFINITION.match(line))}
        self.all_exports = list(self.walk(self.item(doc["root"]), "", (), False))
        self.exports = [(path, item, gate) for path, item, gate, hidden in self.all_exports if not hidden or path in released]
        self.names = {}
        for path, item, _ in sorted(self.exports, key=lambda export: (len(export[0]), export[0])):
            if release is None or path in released:
                self.names.setdefault(item["id"], path)

    def item(self, number):
        return self.doc["index"][str(number)]

    def visible(self, numbers):
        return [item for item in map(self.item, numbers) if self.with_hidden or not is_hidden(item)]

    def walk(self, module, prefix, gates, hidden):
        """Yields the path, the item, the features and the hiddenness of everything that a module exports."""
        for entry in map(self.item, module["inner"]["module"]["items"]):
            item, name = entry, entry["name"]
            if use := entry["inner"].get("use"):
                item, name = self.doc["index"].get(str(use["id"])), use["name"]
                if item is None or item["crate_id"] != 0:
                    if hidden or is_hidden(entry):
                        continue
                    raise ValueError(f"cannot list the re-export of another crate's item {use['source']}")
            inner_gates, inner_hidden = (*gates, entry), hidden or is_hidden(entry) or is_hidden(item)
            if use and use["is_glob"]:
                yield from self.walk(item, prefix, inner_gates, inner_hidden)
                continue
            yield prefix + name, item, features(*inner_gates), inner_hidden
            if "module" in item["inner"]:
                yield from self.walk(item, f"{prefix}{name}::", inner_gates, inner_hidden)

    def lines(self):
        """Returns each fact once, sorted so that the facts of an item stand together."""
        facts = {(path, line) for path, item, gate in self.exports for line in self.facts(path, item, gate)}
        return list(dict.fromkeys(line for _, line in sorted(facts)))

    def closed_types(self, besides):
        """Returns the paths of the types that cannot gain a field or variant, except for the types at `besides`."""
        known = {item["id"] for path, item, _, _ in self.all_exports if path in besides}
        return {path for path, item, _ in self.exports if self.is_closed(item) and item["id"] not in known}

    def is_closed(self, item):
        kind, inner = variant_of(item["inner"])
        if kind not in ("struct", "enum", "variant") or "non_exhaustive" in item["attrs"]:
            return False
        return kind == "enum" or not self.fields(inner["kind"])[1]

    def fields(self, shape):
        """Returns the public fields of a struct or variant, and whether it has private ones."""
        kind, inner = variant_of(shape)
        if inner is None:
            return [], False
        if kind == "tuple":
            return [number for number in inner if number is not None], None in inner
        return inner["fields"], inner["has_stripped_fields"]

    def facts(self, path, item, gate):
        """Returns the lines about an item."""
        kind, inner = variant_of(item["inner"])
        if kind == "module":
            lines = [f"mod {path}{gate}"]
        elif kind in ("struct", "enum"):
            lines = [f"type {path}{self.generics(inner['generics'])}{gate}"]
            lines += self.shape(path, item) if kind == "struct" else self.variants(path, item)
            lines += self.implementations(path, inner["impls"])
        elif kind == "trait":
            lines = [*self.trait(path, inner, gate), *self.implementations(path, inner["implementations"])]
        else:
            lines = self.member(path, item, gate)
        return lines

    def shape(self, path, item):
        _, inner = variant_of(item["inner"])
        numbers, _ = self.fields(inner["kind"])
        for field in self.visible(numbers):
            yield f"field {path}.{field['name']}: {self.type(field['inner']['struct_field'])}{features(field)}"
        if self.is_closed(item):
            kind, content = variant_of(inner["kind"])
            names = ", ".join(self.item(number)["name"] for number in numbers)
            form = "" if content is None else f"({names})" if kind == "tuple" else f" {{ {names} }}"
            yield f"exhaustive {path}{form}"

    def variants(self, path, item):
        numbers = item["inner"]["enum"]["variants"]
        if self.is_closed(item):
            yield f"exhaustive {path} = {' | '.join(self.item(number)['name'] for number in numbers)}"
        for variant in self.visible(numbers):
            yield f"variant {path}::{variant['name']}{features(variant)}"
            yield from self.shape(f"{path}::{variant['name']}", variant)

    def trait(self, path, trait, gate):
        supertraits = self.bounds(trait["bounds"])
        header = f"{path}{self.generics(trait['generics'])}{': ' if supertraits else ''}{supertraits}"
        yield f"trait {header}{' (unsafe)' if trait['is_unsafe'] else ''}{gate}"
        if trait["is_dyn_compatible"]:
            yield f"dyn {path}"
        for member in self.visible(trait["items"]):
            yield from self.member(f"{path}::{member['name']}", member, features(member))

        def is_required(member):
            kind, inner = variant_of(member["inner"])
            return not inner[{"function": "has_body", "assoc_type": "type", "assoc_const": "value"}[kind]]

        required = [member for member in map(self.item, trait["items"]) if is_required(member)]
        is_sealed = UNNAMED in supertraits or any(map(is_hidden, required))
        if not is_sealed:
            yield f"implementable {path} with {{ {', '.join(sorted(member['name'] for member in required))} }}"

    def implementations(self, path, numbers):
        for item in self.visible(numbers):
            block = item["inner"]["impl"]
            trait = block["trait"]
            if block["blanket_impl"] or block["is_negative"]:
                continue
            if trait and trait["path"].split("::")[-1] in UNSTABLE_TRAITS:
                continue
            parameters, conditions = self.parameters(block["generics"]), self.conditions(block["generics"])
            implemented = f"{self.path(trait)} for " if trait else ""
            header = f"impl{parameters} {implemented}{self.type(block['for'])}{conditions}"
            if trait is None:
                context = f" in {header}" if header != f"impl {self.names.get(block['for']['resolved_path']['id'])}" else ""
                for member in self.visible(block["items"]):
                    yield from self.member(f"{path}::{member['name']}", member, context + features(item, member))
            elif UNNAMED not in implemented + self.type(block["for"]):
                members = [member for member in map(self.item, block["items"]) if "assoc_type" in member["inner"]]
                types = sorted(f"{member['name']} = {self.type(member['inner']['assoc_type']['type'])}" for member in members)
                yield header + (f" {{ {', '.join(types)} }}" if types else "") + features(item)

    def member(self, path, item, suffix):
        kind, inner = variant_of(item["inner"])
        if kind == "function":
            header, generics = inner["header"], inner["generics"]
            qualifiers = "".join(f"{word} " for word in ("async", "unsafe") if header[f"is_{word}"])
            signature = self.parameters(generics) + self.signature(inner["sig"]) + self.conditions(generics)
            yield f"{qualifiers}fn {path}{signature}{suffix}"
            if header["is_const"]:
                yield f"const fn {path}"
        elif kind in ("constant", "assoc_const", "static"):
            yield f"{'static' if kind == 'static' else 'const'} {path}: {self.type(inner['type'])}{suffix}"
        elif kind == "assoc_type":
            bounds = self.bounds(inner["bounds"])
            yield f"associated {path}{self.generics(inner['generics'])}{': ' if bounds else ''}{bounds}{suffix}"
        elif kind == "type_alias":
            yield f"type {path}{self.generics(inner['generics'])} = {self.type(inner['type'])}{suffix}"
        else:
            raise ValueError(f"cannot list {path}: unknown kind of item `{kind}`")

    def signature(self, signature):
        inputs = [f"{'self: ' if name == 'self' else ''}{self.type(node)}" for name, node in signature["inputs"]]
        text = re.sub(r"^self: (&?(?:'\w+ )?(?:mut )?)Self\b", r"\1self", ", ".join(inputs))
        return f"({text}){self.output(signature['output'])}"

    def output(self, node):
        return f" -> {self.type(node)}" if node else ""

    def generics(self, generics):
        return self.parameters(generics) + self.conditions(generics)

    def parameters(self, generics):
        parts = []
        for parameter in generics["params"]:
            kind, inner = variant_of(parameter["kind"])
            if kind == "const":
                parts.append(f"const {parameter['name']}: {self.type(inner['type'])}")
            elif kind == "lifetime":
                parts.append(parameter["name"])
            elif not inner["is_synthetic"]:
                parts.append(parameter["name"] + (f" = {self.type(inner['default'])}" if inner["default"] else ""))
        return angled(parts)

    def conditions(self, generics):
        """Returns all bounds as a sorted `where` clause, so that their place and order in the source do not matter."""
        parts = set()
        for parameter in generics["params"]:
            kind, inner = variant_of(parameter["kind"])
            if kind == "lifetime":
                parts |= {f"{parameter['name']}: {lifetime}" for lifetime in inner["outlives"]}
            elif kind == "type" and not inner["is_synthetic"]:
                parts |= {f"{parameter['name']}: {self.bounds([bound])}" for bound in inner["bounds"]}
        for kind, inner in map(variant_of, generics["where_predicates"]):
            if kind == "lifetime_predicate":
                parts |= {f"{inner['lifetime']}: {lifetime}" for lifetime in inner["outlives"]}
            else:
                parts |= {f"{self.type(inner['type'])}: {self.bounds([bound])}" for bound in inner["bounds"]}
        return f" where {', '.join(sorted(parts))}" if parts else ""

    def bounds(self, bounds):
        parts = []
        for kind, inner in map(variant_of, bounds):
            if kind == "trait_bound":
                parts.append(("?" if inner["modifier"] == "maybe" else "") + self.path(inner["trait"]))
            elif kind == "outlives":
                parts.append(inner)
            else:
                parts.append(f"use<{', '.join(variant_of(captured)[1] for captured in inner)}>")
        return " + ".join(sorted(parts))

    def path(self, node):
        known = self.doc["paths"].get(str(node["id"]))
        if known is None or known["crate_id"] == 0:
            name = self.names.get(node["id"]) or UNNAMED + node["path"].split("::")[-1]
        else:
            # Other crates move items between their private modules too.
            crate, *modules, last = known["path"]
            name = "::".join(["std", *modules[:1], last] if crate in STD else ["", crate, last])
        return name + self.arguments(node["args"])

    def arguments(self, node):
        kind, inner = variant_of(node or "none")
        if kind == "none":
            return ""
        if kind == "parenthesized":
            return f"({', '.join(map(self.type, inner['inputs']))}){self.output(inner['output'])}"
        parts = [self.term(argument) for argument in inner["args"]]
        for constraint in inner["constraints"]:
            kind, binding = variant_of(constraint["binding"])
            parts.append(constraint["name"] + (f" = {self.term(binding)}" if kind == "equality" else f": {self.bounds(binding)}"))
        return angled(parts)

    def term(self, node):
        kind, inner = variant_of(node)
        return self.type(inner) if kind == "type" else inner if kind == "lifetime" else inner["expr"]

    def type(self, node):
        kind, inner = variant_of(node)
        match kind:
            case "generic" | "primitive":
                return inner
            case "resolved_path":
                return self.path(inner)
            case "borrowed_ref":
                lifetime = f"{inner['lifetime']} " if inner["lifetime"] else ""
                return f"&{lifetime}{'mut ' if inner['is_mutable'] else ''}{self.type(inner['type'])}"
            case "tuple":
                return f"({', '.join(map(self.type, inner))}{',' if len(inner) == 1 else ''})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "impl_trait":
                return f"impl {self.bounds(inner)}"
            case "dyn_trait":
                parts = sorted(self.path(bound["trait"]) for bound in inner["traits"])
                return f"dyn {' + '.join(parts + ([inner['lifetime']] if inner['lifetime'] else []))}"
            case "function_pointer":
                return f"fn{self.signature(inner['sig'])}"
            case "qualified_path":
                return f"{self.type(inner['self_type'])}::{inner['name']}{self.arguments(inner['args'])}"
        raise ValueError(f"cannot list a type of the unknown kind `{kind}`")
