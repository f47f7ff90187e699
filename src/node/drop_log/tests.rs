use super::*;

#[test]
fn log_shows_when_dropping_of_frames_begins_and_ends() {
    let at = |secs| Timestamp::ZERO.saturating_add(Duration::from_secs(secs));
    let from = SocketAddr::from(([10, 0, 0, 3], 7400));
    let mut log = DropLog::default();
    let mut drops = Drops::default();
    assert_eq!(log.check(&drops, at(1)), None);

    log.note_source(from);
    drops.unknown_secret = 2;
    let began = Report::Began { from: Some(from), causes: "unknown_secret 2".to_owned() };
    assert_eq!(log.check(&drops, at(2)), Some(began));
    drops.unknown_secret = 40;
    assert_eq!(log.check(&drops, at(49)), None, "this cause was already reported");
    drops.unsealed = 1;
    let more = Report::Began { from: None, causes: "unsealed 1".to_owned() };
    assert_eq!(log.check(&drops, at(50)), Some(more));
    assert_eq!(log.check(&drops, at(109)), None);
    let ended = Report::Ended { causes: "unsealed 1, unknown_secret 40".to_owned() };
    assert_eq!(log.check(&drops, at(110)), Some(ended));
    assert_eq!(log.check(&drops, at(200)), None);

    drops.unknown_senders = 1;
    let again = Report::Began { from: None, causes: "unknown_senders 1".to_owned() };
    assert_eq!(log.check(&drops, at(300)), Some(again));
}
