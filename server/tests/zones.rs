//! The warning about a zone that a mapping names, and no rule has.

use crate::{
    client::get,
    support::{Folder, Server},
};

const WARNING: &str = "no rule has this zone";
const LIMIT: &str = "rate_limit: {unit: year, requests_per_unit: 2}";

/// Calls each mapping twice, and returns the warnings about zones.
fn warnings(items: &str, mappings: &[&str]) -> Vec<String> {
    let folder = Folder::new();
    let server = Server::start(&folder.write("a.yaml", format!("domain: d\ndescriptors: [{items}]")), &[]);
    // The warning about the last mapping marks the end of the log.
    for mapping in mappings.iter().chain(mappings).chain(&["last=value:a"]) {
        let reply = get(server.address("http"), &format!("/forward_auth/d/{mapping}"), &["x-forwarded-for: 192.0.2.1"]);
        assert_eq!(reply.status, 200, "{mapping}");
    }
    server.wait_for_log("d/last=value:a", 1);
    server.log().lines().filter(|line| line.contains(WARNING)).map(str::to_owned).collect()
}

#[test]
fn only_a_misspelt_zone_causes_a_warning() {
    let zones = format!(
        "{{key: generic_key, value: mail, {LIMIT}}}, {{key: generic_key, value: 'api-*', {LIMIT}}}, \
         {{key: generic_key, value: pages}}"
    );
    // An item for all zones that applies to one network must not hide the mistake.
    for all_zones in [LIMIT, "rate_limit: {unlimited: true}"] {
        let items = format!(
            "{{key: remote_address, descriptors: [{zones}]}}, \
             {{key: remote_address, value: 10.0.0.0/8, descriptors: [{{key: generic_key, {all_zones}}}]}}"
        );
        let mappings = ["mail", "api-v1", "pages", "mial", "Mail"].map(|zone| format!("remote_address,value:{zone}"));
        let found = warnings(&items, &mappings.each_ref().map(String::as_str));
        assert!(
            matches!(&found[..], [a, b] if a.contains(r#"zone="mial""#) && b.contains(r#"zone="Mail""#)),
            "{found:?}"
        );
    }
}

#[test]
fn an_item_for_all_zones_prevents_the_warning_if_it_has_a_limit() {
    let mail = format!("{{key: generic_key, value: mail, {LIMIT}}}");
    assert_eq!(warnings(&format!("{mail}, {{key: generic_key, {LIMIT}}}"), &["value:other"]), [""; 0]);
    let exempt = "{key: generic_key, rate_limit: {unlimited: true}}";
    assert_eq!(warnings(&format!("{mail}, {exempt}"), &["value:mial"]).len(), 1);
    assert_eq!(warnings(exempt, &["value:other"]), [""; 0], "no name can be misspelt");
}

#[test]
fn a_nested_zone_counts_only_below_its_own_parent() {
    let item = |outer, inner| {
        format!("{{key: generic_key, value: {outer}, descriptors: [{{key: generic_key, value: {inner}, {LIMIT}}}]}}")
    };
    let items = [item("shop", "mail"), item("blog", "feed")].join(", ");
    let found = warnings(&items, &["value:shop,value:mail", "value:blog,value:mail"]);
    assert!(matches!(&found[..], [only] if only.contains("d/value:blog,value:mail")), "{found:?}");
}

#[test]
fn constants_under_another_key_cause_one_warning_that_hides_them() {
    let items = format!("{{key: plan, value: free, {LIMIT}}}");
    assert_eq!(warnings(&items, &["plan=value:free"]), [""; 0]);
    let found = warnings(&items, &["plan=value:s3cret-a", "plan=value:s3cret-b"]);
    assert!(matches!(&found[..], [only] if only.contains(r#"key="plan""#) && !only.contains("s3cret")), "{found:?}");
}
