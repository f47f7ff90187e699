//! Tests `relate` on all small cases, against a model that keeps every update.

use super::*;
use crate::gossip::origin::SnapshotId;

const RUNS: u64 = 3;
/// The number of updates of each run.
const UPDATES: u64 = 2;

/// What a node has of one run.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Has {
    Nothing,
    Listed { version: u64, floor: u64 },
    Forgotten,
}

/// A node. The sets have one bit for each update of each run.
#[derive(Clone, Debug, Default)]
struct Model {
    updates: u64,
    hidden: u64,
    /// The updates of the runs that the node has forgotten.
    forgotten: u64,
    /// The updates of all runs that have started in the range of those.
    in_range: u64,
    /// The updates of the runs that the node lists.
    listed: u64,
    contents: Contents,
}

fn start_of(run: u64) -> u64 {
    10 * (run + 1)
}

fn first_updates(run: u64, count: u64) -> u64 {
    ((1 << count) - 1) << (run * UPDATES)
}

impl Model {
    fn with(mut self, run: u64, has: Has) -> Self {
        let all = first_updates(run, UPDATES);
        match has {
            Has::Nothing => {}
            Has::Listed { version, floor } => {
                self.updates |= first_updates(run, version);
                self.hidden |= first_updates(run, floor);
                self.listed |= all;
                let [version, floor] = [version, floor].map(Version::from_raw);
                let listed = RunContents { started: Some(start_of(run)), version: Some(version), floor };
                self.contents.runs.insert(RunId::from_raw(run), listed);
            }
            Has::Forgotten => {
                (self.updates, self.hidden, self.forgotten) =
                    (self.updates | all, self.hidden | all, self.forgotten | all);
                let first = self.contents.forgotten.map_or(start_of(run), |starts| starts.first);
                self.contents.forgotten = Some(Starts { first, last: start_of(run) });
                self.in_range =
                    (0..=run).filter(|run| start_of(*run) >= first).map(|run| first_updates(run, UPDATES)).sum();
            }
        }
        self
    }

    fn all() -> Vec<Self> {
        let listed = (0..=UPDATES).flat_map(|version| (0..=version).map(move |floor| Has::Listed { version, floor }));
        let states: Vec<_> = listed.chain([Has::Nothing, Has::Forgotten]).collect();
        (0..RUNS).fold(vec![Self::default()], |nodes, run| {
            nodes.iter().flat_map(|node| states.iter().map(move |has| node.clone().with(run, *has))).collect()
        })
    }

    /// Returns the hidden updates that `other` lacks.
    fn lead_over(&self, other: &Self) -> u64 {
        self.hidden & !other.updates
    }

    /// Returns whether a log can show the lead. A forgotten run has no version any more.
    fn has_visible_lead(&self, other: &Self) -> bool {
        let may_be_forgotten = other.in_range & !other.listed;
        self.lead_over(other) & self.listed & !may_be_forgotten != 0
            || (self.forgotten != 0 && self.in_range & (other.updates | other.in_range) == 0)
    }
}

fn mirrored(relation: Relation) -> Relation {
    match relation {
        Relation::Ahead => Relation::Behind,
        Relation::Behind => Relation::Ahead,
        symmetric => symmetric,
    }
}

#[test]
fn relation_follows_the_model_and_mirrors() {
    let nodes = Model::all();
    for (at, one) in nodes.iter().enumerate() {
        for other in &nodes[at..] {
            let relation = relate(&one.contents, &other.contents);
            assert_eq!(relate(&other.contents, &one.contents), mirrored(relation), "{one:?} {other:?}");
            let visible = Relation::of(one.has_visible_lead(other), other.has_visible_lead(one));
            assert_eq!(relation, visible, "{one:?} {other:?}");
            let truth = Relation::of(one.lead_over(other) != 0, other.lead_over(one) != 0);
            assert!(relation.is_ahead() <= truth.is_ahead() && relation.is_behind() <= truth.is_behind());
            assert!(relation == truth || one.forgotten | other.forgotten != 0, "{one:?} {other:?}");
        }
    }
}

#[test]
fn snapshot_without_a_log_is_unknown_unless_the_other_node_has_nothing_of_its_time() {
    for saved_at in [5, 15, 25, 35] {
        let mut restored = Contents::default();
        restored.origin.add(SnapshotId { saved_at, ..SnapshotId::default() });
        let of_its_time: u64 =
            (0..RUNS).filter(|run| start_of(*run) < saved_at).map(|run| first_updates(run, UPDATES)).sum();
        for node in Model::all() {
            let relation = relate(&restored, &node.contents);
            assert_eq!(relate(&node.contents, &restored), mirrored(relation), "{node:?}");
            let may_overlap = node.updates & of_its_time != 0 || node.forgotten != 0;
            assert_eq!(relation, if may_overlap { Relation::Unknown } else { Relation::of(true, node.hidden != 0) });

            let with_snapshot = Contents { origin: restored.origin, ..node.contents };
            assert_eq!(relate(&restored, &with_snapshot), Relation::of(false, node.hidden != 0));
        }
    }
}
