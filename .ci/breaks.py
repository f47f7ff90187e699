"""Which changes of the API the changelog lists as breaks. `python3 -m doctest .ci/breaks.py` runs the examples."""

import re

PATH = r"\w+(?:(?:::|\.)\w+)*"
KINDS = "feature|dependency|mod|type|trait|dyn|implementable|exhaustive|variant|field|associated|fn|const|static"
SUBJECT = re.compile(rf"(?:const (?=fn )|async |unsafe )*(?:{KINDS}) ([\w-]+(?:(?:::|\.)\w+)*)")


def listed_names(changelog: str) -> set[str]:
    """Returns the text in backticks under the heading "Breaks".

    >>> listed_names("### Breaks\\n\\n- `A::b` is gone.\\n\\n### Library\\n\\n- `C` is new.")
    {'A::b'}
    """
    sections = re.findall(r"^#+ Breaks$(.*?)(?=^#|\Z)", changelog, re.MULTILINE | re.DOTALL)
    return set(re.findall(r"`([^`]+)`", "".join(sections)))


def subjects(line: str) -> list[str]:
    """Returns the item that a line of a listing describes, or the trait and the type of an implementation.

    >>> subjects("async fn http::Limit::cost<F>(self, F) -> Self"), subjects("field config::Config.node: String")
    (['http::Limit::cost'], ['config::Config::node'])
    >>> subjects("impl<L: A<B>> std::convert::From<Vec<L>> for &http::Limit<L> where L: Send")
    ['std::convert::From', 'http::Limit']
    """
    if match := SUBJECT.match(line):
        return [match[1].replace(".", "::")]
    header = line.split(" where ")[0].replace("->", "")
    while (shorter := re.sub(r"<[^<>]*>", "", header)) != header:
        header = shorter
    return [re.findall(PATH, part)[-1] for part in header.split(" {")[0].split(" [")[0].split(" for ")]


def unlisted(release: list[str], current: set[str], names: set[str]) -> list[str]:
    """Returns the lines of the release that no longer hold, and that the names do not cover.

    A name may leave out its modules. It covers the members of its item only if that item is gone.

    >>> release = ["type m::A", "fn m::A::b()", "impl std::marker::Send for m::A"]
    >>> unlisted(release, {"type m::A"}, {"A"})
    ['fn m::A::b()', 'impl std::marker::Send for m::A']
    >>> unlisted(release, {"type m::A"}, {"A::b", "A", "Send"}), unlisted(release, set(), {"A"})
    ([], [])
    >>> unlisted(release, set(), {"b"})
    ['type m::A', 'fn m::A::b()', 'impl std::marker::Send for m::A']
    """

    def is_listed(path: str) -> bool:
        # Many items share the name of a method, so such a name needs its parent.
        return any(
            path == name or (path.endswith(f"::{name}") and not re.fullmatch("[a-z0-9_]+", name)) for name in names
        )

    def defined(lines: list[str] | set[str]) -> set[str]:
        return {subjects(line)[0] for line in lines if line.startswith(("mod ", "type ", "trait "))}

    gone = [path for path in defined(release) - defined(current) if is_listed(path)]

    def is_covered(paths: list[str]) -> bool:
        is_inside = any(f"{path}::".startswith(f"{parent}::") for path in paths for parent in gone)
        return is_inside or all(map(is_listed, paths))

    return [line for line in release if line not in current and not is_covered(subjects(line))]
