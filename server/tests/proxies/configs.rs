//! The configurations that the pages print, and the files that they include.
//!
//! A configuration is one text, so that a test can change any part of it. The site comes first, and each further file
//! follows under a heading from [`file()`].

use std::{fs, path::Path, sync::LazyLock};

use super::programs::Kind;
use crate::support::{Folder, program};

const HEADING: &str = "\n==> ";
pub(super) const MAPPING: &str = "web/remote_address/remote_address,path";

/// Returns a file in the server's folder.
pub(super) fn read(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).expect(path).replace('\r', "")
}

/// Returns the page of a proxy.
pub(super) fn page(kind: Kind) -> String {
    read(&format!("docs/{kind:?}.md").to_lowercase())
}

/// Returns the title and the content of each code block of the pages that has a title, and the name and content of
/// each file in `examples/fragments`.
fn blocks() -> impl Iterator<Item = (&'static str, &'static str)> {
    static PAGES: LazyLock<String> = LazyLock::new(|| {
        let mut text = Kind::ALL.map(page).concat();
        text.push_str(&["docs/proxies.md", "docs/rules.md", "docs/json.md"].map(read).concat());
        for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/fragments")).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            let content = read(&format!("examples/fragments/{name}"));
            text.extend([" title=\"", name.as_str(), "\"\n", content.as_str(), "```"]);
        }
        text
    });
    PAGES.split(" title=\"").skip(1).map(|rest| rest.split_once("```").unwrap().0.split_once("\"\n").unwrap())
}

/// Returns the code block of the pages that has the given title, or the fragment with that name.
pub(crate) fn printed(title: &str) -> &'static str {
    blocks().find(|(other, _)| *other == title).expect(title).1
}

/// Returns the text that adds a file to a configuration.
pub(super) fn file(name: &str, content: &str) -> String {
    format!("{HEADING}{name}\n{content}")
}

/// Returns the site of a configuration, and the name and content of each further file.
pub(super) fn split(config: &str) -> (&str, impl Iterator<Item = (&str, &str)>) {
    let mut parts = config.split(HEADING);
    (parts.next().unwrap(), parts.map(|part| part.split_once('\n').unwrap()))
}

/// Returns the configuration after step 3 of the page.
pub(super) fn standard(kind: Kind) -> String {
    let shipped = |prefix| -> String {
        let entries = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/proxies")).unwrap();
        entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter(|name| name.starts_with(prefix))
            .map(|name| file(&format!("peerlimit/{name}"), &read(&format!("examples/proxies/{name}"))))
            .collect()
    };
    match kind {
        Kind::Nginx => printed("site.conf").to_owned() + &shipped("nginx-"),
        Kind::Caddy => printed("Caddyfile").to_owned() + &shipped("peerlimit.caddy"),
        Kind::Traefik => {
            read("tests/proxies/sites/traefik-routes.yaml")
                + &file("dynamic/peerlimit.yaml", &read("examples/proxies/traefik.yaml"))
                + &file("static.yaml", printed("traefik-static.yaml"))
        }
        Kind::Envoy => read("examples/envoy.yaml"),
    }
}

/// Replaces the site of a configuration, and keeps its further files.
pub(super) fn with_site(config: &str, site: &str) -> String {
    site.to_owned() + &config[split(config).0.len()..]
}

/// Replaces a part of a configuration, which must exist.
#[track_caller]
pub(super) fn replaced(text: &str, old: &str, new: &str) -> String {
    assert!(text.contains(old), "no {old:?} in {text}");
    text.replace(old, new)
}

/// Inserts lines above the line that begins with `start`, with its indentation.
pub(super) fn above(text: &str, start: &str, lines: &str) -> String {
    let indent = text.split_once(start).expect(start).0.rsplit('\n').next().unwrap();
    replaced(text, start, &(lines.replace('\n', &format!("\n{indent}")) + start))
}

/// Inserts lines below the first line that ends with `end`, with the indentation of the line that follows it.
pub(super) fn below(text: &str, end: &str, lines: &str) -> String {
    let end = format!("{end}\n");
    let rest = text.split_once(&end).expect(&end).1;
    let indent = &rest[..rest.len() - rest.trim_start().len()];
    let lines: String = lines.lines().map(|line| format!("{indent}{line}\n")).collect();
    text.replacen(&end, &format!("{end}{lines}"), 1)
}

/// Returns a configuration of Traefik that has only the given routes, and no middleware in its entry point.
pub(super) fn plain_traefik(routes: &str) -> String {
    routes.to_owned() + &file("static.yaml", &replaced(printed("traefik-static.yaml"), "[peerlimit@file]", "[]"))
}

/// Lets Traefik's entry point accept the `X-Forwarded-` fields of an address.
pub(super) fn with_trusted_ips(config: &str, address: &str) -> String {
    below(config, "web:", &format!("forwardedHeaders: {{ trustedIPs: [{address}] }}"))
}

/// The other tests run only the first copy of each block, and `.ci/install` runs the README's command.
#[test]
fn all_copies_of_a_block_are_equal() {
    for (title, content) in blocks() {
        assert_eq!(content, printed(title), "{title}");
    }
    assert!(read("README.md").contains(&format!("```sh\n{}```", printed("install.sh"))));
}

#[test]
fn the_printed_rules_cause_no_warning() {
    let folder = Folder::new();
    for (title, content) in blocks().filter(|(title, _)| title.ends_with("rules.yaml") || title.ends_with("rule.yaml"))
    {
        let text = match title {
            "assets-rule.yaml" | "zone-rule.yaml" => above(printed("rules.yaml"), "- key: path", content),
            _ if content.starts_with("domain:") => content.to_owned(),
            _ => format!("domain: web\ndescriptors:\n{content}"),
        };
        let output = program().arg("check").arg(folder.write(title, text)).output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{title}: {output:?}");
    }
}
