use super::{Outcome::*, *};

fn permits(permits: u64) -> Missing {
    Missing::default().adjusted(permits, 0).0
}

fn sum(missing: u64, credit: u64) -> Sum {
    Sum { missing: permits(missing), credit }
}

const fn exactly(permits: u64) -> Lacked {
    Lacked { least: permits, most: permits }
}

/// The peer has counted 50 permits of a slow quota, and lacks an admission of 8 and a refund of 3.
fn usual() -> Facts {
    Facts {
        is_slow: true,
        level: Some(permits(50)),
        fidelity: Fidelity::Authoritative,
        treatment: Treatment::Combine,
        may_overlap: false,
        is_ahead: false,
        is_behind: false,
        has_unsure_cells: false,
        lacked_admissions: exactly(8),
        lacked_refunds: exactly(3),
        local_sum: Some(permits(55)),
        is_quiet: false,
        may_have_sum: false,
        has_doubtful_refunds: false,
        has_joined: true,
        knows_refunds: true,
        unknown_overlap: None,
    }
}

fn is_reported(facts: Facts, after: AfterMerge) -> bool {
    is_partial(&facts, classify(&facts), || after)
}

#[test]
fn each_case_has_its_outcome() {
    let usual = usual();
    let [behind, ahead, snapshot] = [Treatment::Skip, Treatment::TakeIfAuthoritative, Treatment::TakeInsteadOfSnapshot]
        .map(|treatment| Facts {
            treatment,
            is_ahead: treatment == Treatment::Skip,
            is_behind: treatment == Treatment::TakeIfAuthoritative,
            ..usual
        });
    let unknown = Lacked { least: 2, most: 8 };
    let with_credit = |credit| Facts { level: Some(permits(0)), fidelity: Fidelity::WithCredit(credit), ..usual };
    let cases = [
        ("both sides of a partition add up", usual, Add(sum(55, 0))),
        ("the peer does not know the scope", Facts { level: None, ..usual }, Ignore),
        ("a fast quota only subtracts refunds", Facts { is_slow: false, ..usual }, Raise(sum(47, 0))),
        ("the record lacks cells", Facts { fidelity: Fidelity::Partial, ..usual }, Raise(sum(47, 0))),
        ("a snapshot may have the admissions", Facts { may_overlap: true, ..usual }, Raise(sum(47, 0))),
        ("the peer may have dropped admissions", Facts { lacked_admissions: unknown, ..usual }, Raise(sum(49, 0))),
        ("the peer may have dropped refunds", Facts { lacked_refunds: unknown, ..usual }, Raise(sum(50, 0))),
        ("refunds exceed the level", Facts { lacked_refunds: exactly(60), ..usual }, Add(sum(0, 2))),
        ("the peer's credit cancels admissions", with_credit(4), Add(sum(1, 0))),
        ("the rest of that credit remains", with_credit(10), Add(sum(0, 5))),
        ("the peer is behind", behind, Ignore),
        ("the peer is behind, with a fast quota", Facts { is_slow: false, ..behind }, Raise(sum(47, 0))),
        (
            "the peer is behind, but a baseline is missing",
            Facts { has_unsure_cells: true, ..behind },
            Raise(sum(55, 0)),
        ),
        ("the peer is ahead", ahead, Replace(sum(55, 0))),
        ("the peer is ahead, but has evicted buckets", Facts { fidelity: Fidelity::Whole, ..ahead }, Add(sum(55, 0))),
        ("the peer is ahead, with an inexact sum", Facts { lacked_refunds: unknown, ..ahead }, Raise(sum(50, 0))),
        ("the peer outdates a snapshot", snapshot, ReplaceSnapshot(sum(55, 0))),
        ("it does so with a fast quota too", Facts { is_slow: false, ..snapshot }, ReplaceSnapshot(sum(47, 0))),
        ("it cannot without a level", Facts { level: None, ..snapshot }, Ignore),
    ];
    for (case, facts, outcome) in cases {
        assert_eq!(classify(&facts), outcome, "{case}");
    }
}

#[test]
fn merge_is_partial_only_if_neither_sum_is_whole() {
    let usual = usual();
    let unknown = Lacked { least: 0, most: 8 };
    let unsure = Facts { has_unsure_cells: true, ..usual };
    let lacks_nothing = Facts { lacked_admissions: exactly(0), lacked_refunds: exactly(0), ..unsure };
    let cases = [
        ("both sums are whole", usual, false),
        ("the peer's sum is whole", unsure, false),
        ("this node's sum is whole", Facts { lacked_admissions: unknown, is_ahead: true, ..usual }, false),
        ("a newcomer joins an older release", Facts { fidelity: Fidelity::Partial, ..lacks_nothing }, false),
        ("neither has a baseline", Facts { lacked_admissions: unknown, ..unsure }, true),
        ("the error refills", Facts { lacked_admissions: unknown, is_slow: false, ..unsure }, false),
        ("the peer lacks dropped cells, and a baseline is missing", Facts { is_ahead: true, ..unsure }, true),
        ("the reverse", Facts { is_behind: true, lacked_refunds: unknown, ..usual }, true),
        ("both lack dropped cells", Facts { is_ahead: true, is_behind: true, ..usual }, true),
    ];
    for (case, facts, is_partial) in cases {
        assert_eq!(facts.may_lose_permits(), is_partial, "{case}");
    }
}

#[test]
fn higher_sum_may_undo_refunds_of_the_node_that_is_ahead() {
    let may_undo = |facts: Facts| {
        [54, 55, 56].map(|ours| is_reported(Facts { local_sum: Some(permits(ours)), ..facts }, AfterMerge::default()))
    };
    assert_eq!(may_undo(usual()), [false; 3]);
    assert_eq!(may_undo(Facts { is_ahead: true, knows_refunds: false, ..usual() }), [false; 3]);
    assert_eq!(may_undo(Facts { is_ahead: true, ..usual() }), [true, false, false]);
    assert_eq!(may_undo(Facts { is_behind: true, ..usual() }), [false, false, true]);
    assert_eq!(may_undo(Facts { is_behind: true, treatment: Treatment::TakeIfAuthoritative, ..usual() }), [false; 3]);
}

#[test]
fn extreme_numbers_do_not_overflow() {
    let most = exactly(u64::MAX);
    let facts = Facts { level: Some(Missing::from_raw(u64::MAX)), lacked_admissions: most, ..usual() };
    assert_eq!(classify(&facts), Add(Sum { missing: Missing::from_raw(u64::MAX), credit: 0 }));
    let facts = Facts { fidelity: Fidelity::WithCredit(u64::MAX), lacked_refunds: most, ..usual() };
    assert_eq!(classify(&facts), Add(sum(0, u64::MAX)));
}

#[test]
fn level_of_a_quiet_key_is_ignored_unless_it_is_needed() {
    let quiet = Facts { is_quiet: true, ..usual() };
    assert_eq!(classify(&quiet), Ignore);
    for facts in [
        Facts { has_joined: false, ..quiet },
        Facts { is_behind: true, ..quiet },
        Facts { has_doubtful_refunds: true, ..quiet },
        Facts { has_unsure_cells: true, ..quiet },
    ] {
        assert_eq!(classify(&facts), Add(sum(55, 0)), "{facts:?}");
    }
}

#[test]
fn bucket_with_summed_permits_is_not_replaced() {
    for treatment in [Treatment::Take, Treatment::TakeIfAuthoritative] {
        let facts = Facts { treatment, is_behind: true, ..usual() };
        assert_eq!(classify(&facts), Replace(sum(55, 0)));
        assert_eq!(classify(&Facts { may_have_sum: true, ..facts }), Add(sum(55, 0)));
    }
}

#[test]
fn only_errors_that_last_are_reported() {
    let unsure = Facts { has_unsure_cells: true, lacked_admissions: Lacked { least: 0, most: 8 }, ..usual() };
    let diverged = Facts { is_ahead: true, is_behind: true, ..usual() };
    let plain = AfterMerge::default();
    let awaiting = AfterMerge { awaits_record: true, ..plain };
    let short_lived = AfterMerge { is_short_lived: true, ..plain };
    let summed = AfterMerge { may_have_sum: true, ..short_lived };
    let cases = [
        ("neither sum is whole", unsure, plain, true),
        ("a later record settles the key", unsure, awaiting, false),
        ("it cannot if the peer lacks dropped cells", Facts { is_ahead: true, ..unsure }, awaiting, true),
        ("nor if refunds may be undone", Facts { is_behind: true, ..unsure }, awaiting, true),
        ("no node sums the key", unsure, short_lived, true),
        ("this node may have a sum", unsure, summed, false),
        ("the peer may have one", Facts { fidelity: Fidelity::Partial, ..unsure }, short_lived, false),
        ("a sum does not explain diverged logs", diverged, summed, true),
        ("the window has ended", diverged, AfterMerge { has_ended: true, ..plain }, false),
    ];
    for (case, facts, after, expected) in cases {
        assert_eq!(is_reported(facts, after), expected, "{case}");
    }
}

#[test]
fn levels_that_no_log_relates_are_reported_if_they_differ() {
    let reports = |overlap, treatment| {
        let facts = Facts { unknown_overlap: Some(overlap), treatment, ..usual() };
        [0, 49, 50, 51]
            .map(|ours| is_reported(Facts { local_sum: Some(permits(ours)), ..facts }, AfterMerge::default()))
    };
    assert_eq!(reports(UnknownOverlap::Snapshots, Treatment::Combine), [false, true, false, true]);
    assert_eq!(reports(UnknownOverlap::Snapshots, Treatment::TakeInsteadOfSnapshot), [false; 4]);
    assert_eq!(reports(UnknownOverlap::ForgottenRuns, Treatment::Combine), [false, false, false, true]);
}
