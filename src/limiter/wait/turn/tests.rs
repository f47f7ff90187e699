use super::*;

#[test]
fn call_without_slack_takes_no_turn_on_a_slow_link() {
    let mut record = Record::default();
    let at = Timestamp::from_millis;
    let millis = Duration::from_millis;
    record.measure(at(0), at(5_000));
    assert!(record.affords(millis(250), at(5_000)), "one stall has ended the turns");
    (0..20).for_each(|_| record.measure(at(6_000), at(6_040)));
    assert_eq!([50, 250].map(|gap| record.affords(millis(gap), at(6_040))), [false, true]);
    assert!(record.affords(millis(50), at(9_000)), "the link is never measured again");
    record.places = MAX_PLACES;
    assert!(!record.affords(millis(250), at(9_000)));
}
