//! Generated spellings of a host and a path. If a proxy routes a spelling to the value, it must meet the value's rule.

use std::collections::BTreeSet;

use peerlimit_testkit::sim::play_some_or_all;
use percent_encoding::percent_decode_str;
use rand::{RngExt as _, SeedableRng as _, rngs::Xoshiro256PlusPlus as Random, seq::IndexedRandom as _};

use super::{
    Site,
    configs::{MAPPING, above, below, replaced, with_site},
    programs::Kind,
};
use crate::client::exchange;

const HOST: &str = "kiosk.example";
const PATH: &str = "/login";
/// The texts that a spelling may insert, separated by `|`.
const HOST_MARKS: &str =
    "|.|..|:|:80|:0|:x|::|[|[[|]|]]|]:|]:80|.]:80|].:80|@|a@|%2e|%25| |\t|,|;|/|\\|?|#|*|-|\u{3002}";
const PATH_MARKS: &str = "|/|//|/.|/./|/a/..|/a/%2e%2e|%2f|%5c|\\|;|;a=b|?|#|%3f|%23|%00|%20|.|%2e|%09|%252f|%c0%af|\
                          %ef%bc%8f|+|::$DATA";
/// The letters outside ASCII that Go takes for another case of an ASCII letter.
const FOREIGN_CASES: [(char, &str); 3] = [('i', "%C4%B0"), ('k', "%E2%84%AA"), ('s', "%C5%BF")];

#[derive(Clone, Copy, Debug)]
enum Part {
    Host,
    Path,
}

impl Part {
    fn value(self) -> &'static str {
        match self {
            Self::Host => HOST,
            Self::Path => PATH,
        }
    }

    fn marks(self) -> Vec<&'static str> {
        match self {
            Self::Host => HOST_MARKS.split('|').collect(),
            Self::Path => PATH_MARKS.split('|').collect(),
        }
    }

    /// Returns the value with each pair of marks around it, and with each of its letters in a foreign case.
    fn simple_spellings(self) -> BTreeSet<String> {
        let (value, marks) = (self.value(), self.marks());
        let enclosed = marks.iter().flat_map(|start| marks.iter().map(move |end| format!("{start}{value}{end}")));
        enclosed.chain(FOREIGN_CASES.map(|(letter, other)| value.replace(letter, other))).collect()
    }

    /// Returns the value after up to four changes.
    fn draw_spelling(self, random: &mut Random) -> String {
        let mut pieces: Vec<_> = self.value().chars().map(String::from).collect();
        for _ in 0..random.random_range(1..=4) {
            let at = random.random_range(0..pieces.len());
            match random.random_range(0..4) {
                0 => pieces[at].make_ascii_uppercase(),
                1 => pieces[at] = pieces[at].bytes().map(|byte| format!("%{byte:02x}")).collect(),
                _ => {
                    let at = *[0, 1, at, pieces.len(), pieces.len()].choose(random).unwrap();
                    pieces.insert(at, (*self.marks().choose(random).unwrap()).to_owned());
                }
            }
        }
        pieces.concat()
    }

    /// Returns the start of a request with this spelling, in the usual form and with an absolute target.
    fn heads(self, spelling: &str) -> [String; 2] {
        let head = |target: &str, host| format!("GET {target} HTTP/1.1\r\nhost: {host}");
        match self {
            Self::Host => [head("/", spelling), head(&format!("http://{spelling}/"), "other.example")],
            Self::Path => [head(spelling, HOST), head(&format!("http://{HOST}{spelling}"), HOST)],
        }
    }
}

/// Starts a site that answers with `hello` only for the value. Its rule refuses all requests with `x-round: limited`.
fn start(kind: Kind, part: Part) -> Site {
    let (key, value) = (format!("{part:?}").to_lowercase(), part.value());
    let block = "{key: x-round, value: limited, rate_limit: {unit: day, requests_per_unit: 0}}";
    let rules = format!("domain: web\ndescriptors: [{{key: {key}, value: {value}, descriptors: [{block}]}}]");
    Site::start(kind, &rules, |text| {
        replaced(&with_route(kind, part, text), MAPPING, &format!("web/{key},header:x-round"))
    })
}

/// Each route replaces the path, so that the service answers whatever the spelling is.
fn with_route(kind: Kind, part: Part, config: &str) -> String {
    let value = part.value();
    match (kind, part) {
        (Kind::Nginx, Part::Host) => {
            let named = below(config, "listen 8000;", &format!("server_name {value};"));
            format!("server {{ listen 8000; return 200; }} {named}")
        }
        (Kind::Nginx, Part::Path) => {
            let exact = format!("location / {{ return 200; }} location = {value} {{");
            replaced(&replaced(config, "location / {", &exact), ":3000;", ":3000/;")
        }
        (Kind::Caddy, _) => {
            let matcher = format!("{part:?} {value}").to_lowercase();
            let lines = format!("@value {matcher}\nrespond @value hello\nrespond other\n");
            above(config, "reverse_proxy 127.0.0.1:3000", &lines)
        }
        _ => {
            let routes = format!(
                "http:
  middlewares: {{hello: {{replacePath: {{path: /}}}}, other: {{replacePath: {{path: /answer}}}}}}
  routers:
    value: {{rule: '{part:?}(`{value}`)', middlewares: [hello], service: app}}
    other: {{rule: 'PathPrefix(`/`)', priority: 1, middlewares: [other], service: app}}
  services: {{app: {{loadBalancer: {{passHostHeader: false, servers: [url: 'http://127.0.0.1:3000']}}}}}}"
            );
            with_site(config, &routes)
        }
    }
}

/// Returns whether Caddy's page names this spelling of the path as one that needs a zone.
fn needs_a_zone(spelling: &str) -> bool {
    let decoded = percent_decode_str(spelling).decode_utf8_lossy().to_ascii_lowercase();
    ["/login.", "/login ", "\u{130}"].iter().any(|mark| decoded.contains(mark))
}

fn assert_no_spelling_escapes(kind: Kind, part: Part) {
    let site = start(kind, part);
    let reaches_value = |head: &str, round: &str| {
        let request = format!("{head}\r\nx-round: {round}\r\nconnection: close\r\n\r\n");
        exchange(site.proxy.address(), &request).body == "hello"
    };
    let check = |mut spellings: BTreeSet<String>| {
        if matches!((kind, part), (Kind::Caddy, Part::Path)) {
            spellings.retain(|spelling| !needs_a_zone(spelling));
        }
        let heads = spellings.iter().flat_map(|spelling| part.heads(spelling));
        let routed: Vec<_> = heads.filter(|head| reaches_value(head, "free")).collect();
        let escaped: Vec<_> = routed.iter().filter(|head| reaches_value(head, "limited")).collect();
        println!("{kind:?}, {part:?}: {} of {} routed requests escape", escaped.len(), routed.len());
        assert!(routed.len() >= 10 && escaped.is_empty(), "{kind:?} routes {}: {escaped:#?}", routed.len());
    };
    check(part.simple_spellings());
    play_some_or_all("proxies::spellings", [1, 10], |seed, _| {
        let mut random = Random::seed_from_u64(seed);
        check((0..500).map(|_| part.draw_spelling(&mut random)).collect());
    });
    assert!(!reaches_value("GET /other HTTP/1.1\r\nhost: other.example", "free"), "the route takes all requests");
}

#[test]
#[ignore = "needs nginx"]
fn no_spelling_escapes_behind_nginx() {
    assert_no_spelling_escapes(Kind::Nginx, Part::Path);
    assert_no_spelling_escapes(Kind::Nginx, Part::Host);
}

#[test]
#[ignore = "needs caddy"]
fn no_spelling_escapes_behind_caddy() {
    assert_no_spelling_escapes(Kind::Caddy, Part::Path);
    assert_no_spelling_escapes(Kind::Caddy, Part::Host);
}

#[test]
#[ignore = "needs traefik"]
fn no_spelling_escapes_behind_traefik() {
    assert_no_spelling_escapes(Kind::Traefik, Part::Path);
    assert_no_spelling_escapes(Kind::Traefik, Part::Host);
}
