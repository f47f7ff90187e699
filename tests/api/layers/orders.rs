//! Checks the order of the modules within a folder, such as that of the roles in exact scopes.

use std::{fs, path::Path};

use super::{code_only, ident, occurrences, source_root, sources};

/// The modules of a folder, lowest first. A module may use only those of its own rank or a lower one.
struct Order {
    folder: &'static str,
    /// The modules that no rank names are the highest.
    ranks: &'static [&'static [&'static str]],
    /// The types of the folder's `mod.rs` that reach all its modules. No module may use them.
    routers: &'static [&'static str],
}

const GOSSIP: Order = Order {
    folder: "gossip",
    ranks: &[
        &["origin"],
        &["wire"],
        &["non_members"],
        &["seal"],
        &["partition"],
        &["config"],
        &["phase"],
        &["clocks"],
        &["reports"],
        &["lineage"],
        &["replica"],
        &["members"],
        &["outbox"],
        &["core", "counts"],
        &["publish"],
        &["exchanges"],
        &["exact"],
    ],
    routers: &[],
};

const EXACT: Order = Order {
    folder: "gossip/exact",
    ranks: &[
        &["member"],
        &["majority"],
        &["handover"],
        &["lateness"],
        &["local_node"],
        &["owner"],
        &["requester"],
        &["slots"],
    ],
    routers: &["ExactScopes", "ExactState"],
};

const ORDERS: &[Order] = &[GOSSIP, EXACT, Order { folder: "table", ranks: &[&["primitives"]], routers: &[] }];

impl Order {
    fn rank(&self, module: &str) -> usize {
        self.ranks.iter().position(|rank| rank.contains(&module)).unwrap_or(self.ranks.len())
    }

    /// Returns the uses of higher modules in one file, as `file:line: description`. `root` is the folder's `mod.rs`.
    fn violations(&self, root: &str, file: &str, source: &str) -> Vec<String> {
        let (root, code) = (code_only(root), code_only(source));
        let folder: Vec<_> = self.folder.split('/').collect();
        let here: Vec<_> = file.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect();
        let Some(user) = here.get(folder.len()) else { return Vec::new() };
        let mut violations = Vec::new();
        for (at, path) in absolute_paths(&code, &here) {
            let Some([name, ..]) = path.strip_prefix(folder.as_slice()) else { continue };
            let higher = module_of(name, &root).filter(|used| self.rank(used) > self.rank(user));
            // An import of the whole folder would hide all later uses. The name of a `*` is empty.
            let is_whole = matches!(*name, "self" | "") || self.routers.contains(name);
            if let Some(used) = if is_whole { Some("mod.rs") } else { higher } {
                let line = code[..at].matches('\n').count() + 1;
                violations.push(format!("src/{file}:{line}: `{user}` must not use `{used}`"));
            }
        }
        violations
    }
}

/// Returns the module that `name` stands for in a `mod.rs`, or from which that file imports `name`.
fn module_of<'a>(name: &str, root: &'a str) -> Option<&'a str> {
    let mut modules =
        occurrences(root, "mod").into_iter().flat_map(|at| tree(&mut &root[at + "mod".len()..])).flatten();
    modules.find(|module| {
        let mut imports = occurrences(root, &format!("use {module}::")).into_iter();
        *module == name
            || imports.any(|at| tree(&mut &root[at + "use".len()..]).iter().any(|path| path.ends_with(&[name])))
    })
}

/// Returns each path that begins with `crate` or `super` in the module `here`, with its position.
fn absolute_paths<'a>(code: &'a str, here: &[&'a str]) -> Vec<(usize, Vec<&'a str>)> {
    let starts = ["crate::", "super::"].into_iter().flat_map(|prefix| occurrences(code, prefix));
    let mut paths = Vec::new();
    for at in starts.filter(|at| !code[..*at].ends_with("::")) {
        for path in tree(&mut &code[at..]) {
            let mut absolute = here.to_vec();
            for segment in path {
                match segment {
                    "crate" => absolute.clear(),
                    "super" => _ = absolute.pop(),
                    _ => absolute.push(segment),
                }
            }
            paths.push((at, absolute));
        }
    }
    paths
}

/// Consumes a tree such as `a::{b, c::D}` from the start of `rest`, and returns its paths.
fn tree<'a>(rest: &mut &'a str) -> Vec<Vec<&'a str>> {
    *rest = rest.trim_start();
    if rest.starts_with('{') {
        let mut paths = Vec::new();
        while rest.starts_with(['{', ',']) {
            *rest = &rest[1..];
            if !rest.trim_start().starts_with('}') {
                paths.extend(tree(rest));
            }
            *rest = rest.trim_start_matches(|char| char != ',' && char != '}');
        }
        *rest = &rest[1..];
        return paths;
    }
    let (name, after) = rest.split_at(ident(rest).len());
    *rest = after;
    let Some(below) = after.strip_prefix("::") else { return vec![vec![name]] };
    *rest = below;
    tree(rest).into_iter().map(|path| [vec![name], path].concat()).collect()
}

#[test]
fn modules_of_a_folder_use_only_lower_ones() {
    let root = source_root();
    let read = |path: &Path| fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let mut found = Vec::new();
    for order in ORDERS {
        let folder = root.join(order.folder);
        let modules = read(&folder.join("mod.rs"));
        for module in order.ranks.concat() {
            assert_eq!(module_of(module, &code_only(&modules)), Some(module), "in {}", order.folder);
        }
        for path in sources(&folder) {
            let file = path.strip_prefix(&root).expect("below the root").to_string_lossy().replace('\\', "/");
            found.extend(order.violations(&modules, &file, &read(&path)));
        }
    }
    assert!(found.is_empty(), "violations of an order:\n{}", found.join("\n"));
}

#[test]
fn use_of_a_higher_module_is_reported_however_it_is_written() {
    let root = "mod local_node;\nmod owner;\nmod requester;\nmod rounds;\npub use rounds::{Rounds, StrictCallers};\n";
    for (file, line, used) in [
        ("owner/mod.rs", "use super::{Call as Own, local_node::{A, B}, requester::Requester};", "requester"),
        ("owner/lines.rs", "use super::super::requester::*;", "requester"),
        ("owner/lines.rs", "use crate::{bucket::Tat, gossip::exact::StrictCallers};", "rounds"),
        ("owner/mod.rs", "fn f() { super::rounds::begin() }", "rounds"),
        ("owner/mod.rs", "use super::{Call, ExactScopes, };", "mod.rs"),
        ("owner/mod.rs", "use super::*;", "mod.rs"),
        ("owner/lines.rs", "use crate::gossip::exact::{self, Call};", "mod.rs"),
    ] {
        let file = format!("gossip/exact/{file}");
        let expected = format!("src/{file}:2: `owner` must not use `{used}`");
        assert_eq!(EXACT.violations(root, &file, &format!("\n{line}\n")), [expected]);
    }
    assert!(EXACT.violations(root, "gossip/exact/requester/mod.rs", "use super::{Call, owner::Owner};").is_empty());
}
