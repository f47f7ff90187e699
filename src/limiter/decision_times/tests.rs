use super::*;

#[test]
fn new_samples_replace_old_ones_if_there_is_no_room() {
    let samples = Samples::default();
    (0..300).for_each(|time| samples.put(Duration::from_nanos(time)));
    assert!(samples.drain().eq((44..300).map(Duration::from_nanos)));
    assert_eq!(samples.drain().count(), 0);
}
