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
        standing: Standing::Equal,
        may_overlap: false,
        is_ahead: false,
        is_behind: false,
        has_unsure_cells: false,
        lacked_admissions: exactly(8),
        lacked_refunds: exactly(3),
    }
}

#[test]
fn each_case_has_its_outcome() {
    let usual = usual();
    let [behind, ahead, snapshot] = [Standing::Behind, Standing::Ahead, Standing::OutdatesSnapshot].map(|standing| {
        Facts { standing, is_ahead: standing == Standing::Behind, is_behind: standing == Standing::Ahead, ..usual }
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
    let (usual, unknown) = (usual(), Lacked { least: 0, most: 8 });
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
    let may_undo = |facts: Facts| [54, 55, 56].map(|own| facts.may_undo_refunds(classify(&facts), || permits(own)));
    assert_eq!(may_undo(usual()), [false; 3]);
    assert_eq!(may_undo(Facts { is_ahead: true, ..usual() }), [true, false, false]);
    assert_eq!(may_undo(Facts { is_behind: true, ..usual() }), [false, false, true]);
    assert_eq!(may_undo(Facts { is_behind: true, standing: Standing::Ahead, ..usual() }), [false; 3]);
}

#[test]
fn extreme_numbers_do_not_overflow() {
    let most = exactly(u64::MAX);
    let facts = Facts { level: Some(Missing::from_raw(u64::MAX)), lacked_admissions: most, ..usual() };
    assert_eq!(classify(&facts), Add(Sum { missing: Missing::from_raw(u64::MAX), credit: 0 }));
    let facts = Facts { fidelity: Fidelity::WithCredit(u64::MAX), lacked_refunds: most, ..usual() };
    assert_eq!(classify(&facts), Add(sum(0, u64::MAX)));
}
