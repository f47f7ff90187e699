use tracing::{
    Event, Level, Metadata, Subscriber,
    span::{Attributes, Id, Record},
};

use super::*;

#[tokio::test]
async fn one_list_can_hold_discoverers_of_different_types() {
    let address: SocketAddr = "192.0.2.1:7946".parse().unwrap();
    let stored: Vec<Box<dyn DynDiscoverer>> = vec![
        Box::new(vec![address]),
        Box::new(Arc::new(vec![address])),
        Box::new(StaticDiscoverer::new([address.to_string()])),
    ];
    for discoverer in &stored {
        discoverer.validate_dyn().unwrap();
        assert_eq!(discoverer.discover_dyn().await.unwrap().addrs, [address]);
    }
}

#[test]
fn arc_forwards_validate_to_the_inner_discoverer() {
    let malformed = Arc::new(StaticDiscoverer::new(["nonsense"]));
    assert!(Discoverer::validate(&malformed).is_err());
}

#[test]
fn unusable_peer_addresses_are_rejected() {
    for text in ["0.0.0.0:1", "[::]:1", "[::ffff:0.0.0.0]:1", "224.0.0.1:1", "[ff02::1]:1", "255.255.255.255:1"] {
        assert!(why_unreachable(text.parse().unwrap()).is_some(), "{text}");
    }
    assert!(why_unreachable("192.0.2.1:0".parse().unwrap()).is_some());
    assert_eq!(why_unreachable("192.0.2.1:1".parse().unwrap()), None);
}

#[derive(Clone, Default)]
struct Levels(Arc<Mutex<Vec<Level>>>);

impl Subscriber for Levels {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn event(&self, event: &Event<'_>) {
        self.0.lock().push(*event.metadata().level());
    }
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

#[test]
fn names_are_logged_when_they_stop_and_start_resolving() {
    let levels = Levels::default();
    tracing::subscriber::with_default(levels.clone(), || {
        let log = NameLog::default();
        for (name, problem) in [
            ("a", None),
            ("a", Some("x")),
            ("a", Some("y")),
            ("b", Some("x")),
            ("a", None),
            ("a", None),
            ("a", Some("x")),
        ] {
            log.note(name, problem.as_ref());
        }
    });
    assert_eq!(*levels.0.lock(), [Level::WARN, Level::DEBUG, Level::WARN, Level::INFO, Level::WARN]);
}
