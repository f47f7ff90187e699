use super::*;

fn held(runs: &[(u64, u64)]) -> Vec<HeldRun> {
    let held = |&(run, version)| HeldRun {
        run: RunId::from_raw(run),
        version: Version::from_raw(version),
        age_secs: 0,
        started: Some(run),
    };
    runs.iter().map(held).collect()
}

/// Run 1 is a member.
fn ended(runs: &[(u64, u64)]) -> EndedRuns {
    EndedRuns::of(held(runs).into_iter(), |run| run.raw() == 1).unwrap()
}

#[test]
fn check_covers_only_ended_runs_and_their_versions() {
    let check = ended(&[(1, 5), (2, 7)]).check();
    assert_eq!(ended(&[(1, 6), (2, 7), (3, 0)]).check(), check);
    assert_ne!(ended(&[(1, 5), (2, 8)]).check(), check);
    assert_ne!(ended(&[(1, 5), (2, 7), (3, 1)]).check(), check);
}

#[test]
fn run_that_changes_during_the_exchange_is_sent() {
    let agreed = ended(&[(2, 7), (3, 1)]);
    let mut later = held(&[(1, 5), (2, 7), (3, 2)]);
    assert!(agreed.omit_from(&mut later));
    assert_eq!(later, held(&[(1, 5), (3, 2)]));
    let report = crate::gossip::lineage::Report::new(agreed.complete(later), None);
    assert_eq!(report.held().copied().collect::<Vec<_>>(), held(&[(1, 5), (2, 7), (3, 2)]));
}

#[test]
fn nothing_is_omitted_once_a_run_is_forgotten() {
    let mut later = held(&[(1, 5), (3, 1)]);
    assert!(!ended(&[(2, 7), (3, 1)]).omit_from(&mut later));
    assert_eq!(later.len(), 2);
}
