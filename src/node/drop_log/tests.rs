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

    drops.unsealed = 2;
    let again = Report::Began { from: None, causes: "unsealed 1".to_owned() };
    assert_eq!(log.check(&drops, at(300)), Some(again));
}

#[test]
fn few_frames_of_joining_and_leaving_nodes_cause_no_warning() {
    let at = |secs| Timestamp::ZERO.saturating_add(Duration::from_secs(secs));
    let mut log = DropLog::default();
    let mut drops = Drops { not_a_member: 100, unknown_senders: 3, ..Drops::default() };
    assert_eq!(log.check(&drops, at(1)), None);
    assert_eq!(log.check(&drops, at(61)), None, "nothing has begun, so nothing ends");

    drops.not_a_member = 200;
    assert_eq!(log.check(&drops, at(62)), None);
    drops.not_a_member = 201;
    let causes = "not_a_member 101".to_owned();
    assert_eq!(log.check(&drops, at(63)), Some(Report::Began { from: None, causes: causes.clone() }));
    assert_eq!(log.check(&drops, at(123)), Some(Report::Ended { causes }));
}
