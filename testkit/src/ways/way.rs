//! The dimensions of a way, and the combinations that exist.

use std::{fmt, iter};

use rand::{SeedableRng as _, rngs::Xoshiro256PlusPlus as Random, seq::IndexedRandom as _};

/// Defines an enum, and `ALL` with its values, so that a new value is drawn without a further step.
macro_rules! dimension {
    ($(#[$doc:meta])* $name:ident { $($(#[$value_doc:meta])* $value:ident,)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum $name {
            $($(#[$value_doc])* $value,)+
        }

        impl $name {
            pub const ALL: &[Self] = &[$(Self::$value),+];
        }
    };
}

dimension! {
    /// Where the requests go, and whether they come in turn or at once.
    Play {
        /// In turn, to a local limiter.
        Local,
        /// In turn, to three nodes.
        Cluster,
        /// At once, for one key, to three nodes.
        Burst,
        /// At once, for each key, to a node that is cut off from its two peers.
        Outage,
        /// In turn, to one node with a real socket.
        Started,
        /// In turn, to a scope that is stored in Redis.
        Stored,
        /// At once, for one key, to a scope that is stored in Redis.
        StoredBurst,
        /// In turn, to a store's own limiter: the token bucket or the sliding log of Redis, or the window of memcached.
        Bare,
    }
}

dimension! {
    /// How the settings reach the limiter.
    Setup {
        /// In code, before the handles are created.
        Code,
        /// In code, in place of other rules under which the handles were created.
        SetRules,
        /// `Limiter::apply`, before the handles are created.
        Apply,
        /// `Limiter::apply`, in place of another file under which the handles were created.
        Reload,
        /// `Limiter::apply` twice, beside the program's rules, which contradict the file, or add what it lacks.
        Both,
        /// `Config::into_builder`.
        IntoBuilder,
        /// `Config::start`.
        Start,
        /// `Config::start_on_thread`.
        StartOnThread,
    }
}

dimension! {
    /// The kind of quota.
    Kind {
        Bucket,
        Fixed,
        Sliding,
    }
}

dimension! {
    /// Which node decides, and what happens if an owner is silent.
    Mode {
        Approximate,
        Exact,
        MostlyLocal,
        Refuse,
        Fail,
    }
}

dimension! {
    /// What the limit has besides its quota. `history::Key` lists the rules for single keys.
    Feature {
        Nothing,
        /// The handle names a plan.
        Plan,
        Lockout,
        /// Shadow mode, which also suspends a lockout.
        Shadow,
        /// Rules for keys that are the values of a header field.
        Users,
        /// Rules for bearer tokens.
        Tokens,
        /// Rules for addresses.
        Addresses,
    }
}

dimension! {
    /// How the rules name their keys.
    Naming {
        /// By their bytes, which a file has in hexadecimal.
        Bytes,
        /// By their text, without a kind of keys.
        Text,
        /// By their text, with the kind of keys. `ban` and `usage` then get the text too.
        TextOfKind,
    }
}

dimension! {
    /// The value whose method is called, or that the layer gets.
    Handle {
        Limiter,
        Scope,
        Exact,
        Configured,
        /// A `Scope` in a `DynRateLimiter`.
        DynScope,
        /// A `Configured` or a store's limiter in a `DynRateLimiter`. The handles below wrap the same two.
        Dyn,
        /// The primary of a `Failover`.
        Primary,
        /// The fallback of a `Failover` whose primary is down.
        Fallback,
        /// In a user's wrapper that forwards each call.
        Forwarding,
        /// In a user's wrapper that never answers immediately.
        Awaiting,
    }
}

dimension! {
    /// The call that makes a request.
    Entry {
        Check,
        CheckAll,
        /// `until_ready`, which is dropped instead of waiting for permits.
        UntilReady,
        /// `until_ready_n`, without waiting time.
        UntilReadyN,
        UntilReadyBlocking,
        /// `until_all_ready`, without waiting time.
        UntilAllReady,
        /// `Configured::peek`, and then `Configured::charge`.
        OwnPeekAndCharge,
        /// `Configured::reserve`.
        OwnReserve,
        /// `Configured::meter`.
        OwnMeter,
        /// `Configured::meter`, and then `spend`.
        OwnSpend,
        /// `RateLimiter::decide`.
        Decide,
        /// `RateLimiter::call_now`, and `decide` if that has no answer.
        CallNow,
        /// A peek of `RateLimiter`, and then its `charge`.
        PeekAndCharge,
        /// `RateLimiter::reserve`.
        Reserve,
        Layer,
        /// A layer with `Limit::reserve`.
        LayerReserve,
        /// A layer with `Limit::meter`.
        LayerMeter,
        /// A layer with `Limit::meter`, and then `spend`.
        LayerSpend,
        /// A layer with `ByResponse::refund_server_errors`.
        LayerRefunds,
        /// A layer with `ByResponse::count_failures`.
        LayerFailures,
    }
}

dimension! {
    /// The place of the limit beside an *ample* limit, which admits each request.
    Place {
        Alone,
        First,
        Last,
        /// Last, and the file makes the ample limit exact.
        AfterExact,
    }
}

/// One combination of the dimensions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Way {
    pub seed: u64,
    pub play: Play,
    pub setup: Setup,
    pub kind: Kind,
    pub mode: Mode,
    pub feature: Feature,
    pub naming: Naming,
    pub handle: Handle,
    pub entry: Entry,
    pub place: Place,
    /// `false` in each reference.
    pub uses_store: bool,
    /// Whether the rules of [`Feature::Lockout`] have their lockout. `false` in the reference of a call that starts none.
    pub locks_out: bool,
    pub costs: Costs,
    /// Whether the remaining permits are those after the correction of the cost, as in the headers of a layer.
    pub shows_real_cost: bool,
}

/// The costs of a history. A reference has the costs of its way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Costs {
    One,
    Mixed,
    /// Mixed, and corrected after the admission.
    Estimated,
    /// Like `Estimated`, but a request gets more than its first cost only if the key has that much left.
    Spent,
}

impl Play {
    pub(super) fn needs_stores(self) -> bool {
        matches!(self, Self::Stored | Self::StoredBurst | Self::Bare)
    }

    pub(super) fn is_in_real_time(self) -> bool {
        self == Self::Started || self.needs_stores()
    }

    pub(super) fn has_peers(self) -> bool {
        matches!(self, Self::Cluster | Self::Burst | Self::Outage)
    }

    pub(super) fn is_burst(self) -> bool {
        matches!(self, Self::Burst | Self::StoredBurst)
    }

    pub(super) fn is_at_once(self) -> bool {
        self.is_burst() || self == Self::Outage
    }

    fn kinds(self) -> &'static [Kind] {
        match self {
            // A fixed window of the real clock could end during the test.
            Self::Started => &[Kind::Bucket, Kind::Sliding],
            _ => Kind::ALL,
        }
    }

    fn setups(self, seed: u64) -> Vec<Setup> {
        // Each setup needs its own cluster, so a seed has only one. The first three differ most.
        const WITH_PEERS: [Setup; 6] =
            [Setup::Reload, Setup::IntoBuilder, Setup::Code, Setup::Apply, Setup::SetRules, Setup::Both];
        if self.has_peers() {
            return vec![WITH_PEERS[seed as usize % WITH_PEERS.len()]];
        }
        if self == Self::Bare {
            return vec![Setup::Code];
        }
        Setup::ALL.iter().copied().filter(|setup| setup.binds_socket() == (self == Self::Started)).collect()
    }

    fn modes(self) -> &'static [Mode] {
        match self {
            // In an approximate scope, these plays have no single right result.
            Self::Burst | Self::Outage => &[Mode::Exact, Mode::MostlyLocal, Mode::Refuse, Mode::Fail],
            Self::Bare => &[Mode::Approximate],
            _ => Mode::ALL,
        }
    }

    fn features(self) -> &'static [Feature] {
        if self == Self::Bare { &[Feature::Nothing] } else { Feature::ALL }
    }
}

impl Setup {
    fn binds_socket(self) -> bool {
        matches!(self, Self::Start | Self::StartOnThread)
    }

    pub fn is_from_file(self) -> bool {
        !matches!(self, Self::Code | Self::SetRules)
    }
}

impl Mode {
    pub fn fails_closed(self) -> bool {
        matches!(self, Self::Refuse | Self::Fail)
    }
}

impl Feature {
    pub fn has_rules_for_keys(self) -> bool {
        matches!(self, Self::Users | Self::Tokens | Self::Addresses)
    }
}

impl Handle {
    /// Returns whether the handle has the methods that need no `await`.
    pub fn is_synchronous(self) -> bool {
        matches!(self, Self::Limiter | Self::Scope)
    }

    /// Returns whether only a file can make the handle ask an owner.
    pub fn is_scope(self) -> bool {
        self.is_synchronous() || self == Self::DynScope
    }

    /// Returns whether the handle has only the methods of `RateLimiter`.
    pub fn is_wrapper(self) -> bool {
        !matches!(self, Self::Limiter | Self::Scope | Self::Exact | Self::Configured)
    }
}

impl Entry {
    pub fn waits(self) -> bool {
        matches!(self, Self::UntilReady | Self::UntilReadyN | Self::UntilReadyBlocking | Self::UntilAllReady)
    }

    pub fn peeks_and_charges(self) -> bool {
        matches!(self, Self::OwnPeekAndCharge | Self::PeekAndCharge)
    }

    pub fn reserves(self) -> bool {
        matches!(self, Self::OwnReserve | Self::OwnMeter | Self::OwnSpend | Self::Reserve) || self.reserves_in_layer()
    }

    fn reserves_in_layer(self) -> bool {
        matches!(self, Self::LayerReserve | Self::LayerMeter | Self::LayerSpend)
    }

    pub fn spends(self) -> bool {
        matches!(self, Self::OwnSpend | Self::LayerSpend)
    }

    fn takes_several_limits(self) -> bool {
        matches!(self, Self::CheckAll | Self::UntilAllReady | Self::Layer)
    }

    fn takes_cost(self) -> bool {
        !matches!(self, Self::UntilReady | Self::UntilReadyBlocking | Self::OwnPeekAndCharge)
    }
}

impl Way {
    /// Returns an endless series of random ways. They have one kind of quota, so that many share a reference.
    pub fn draw(play: Play, seed: u64) -> impl Iterator<Item = Self> {
        let mut random = Random::seed_from_u64(seed);
        let kind = play.kinds()[seed as usize % play.kinds().len()];
        let setups = play.setups(seed);
        let draw_one = move || {
            let feature = pick(play.features(), &mut random);
            let entry = pick(Entry::ALL, &mut random);
            Self {
                seed,
                play,
                setup: pick(&setups, &mut random),
                kind,
                mode: pick(play.modes(), &mut random),
                feature,
                naming: if feature.has_rules_for_keys() { pick(Naming::ALL, &mut random) } else { Naming::Bytes },
                handle: pick(Handle::ALL, &mut random),
                entry,
                place: if entry.takes_several_limits() { pick(Place::ALL, &mut random) } else { Place::Alone },
                uses_store: play.needs_stores(),
                locks_out: true,
                costs: Costs::of(play, kind, entry),
                shows_real_cost: entry.reserves_in_layer(),
            }
        };
        iter::repeat_with(draw_one).filter(|way| way.has_method() && way.can_be_set_up())
    }

    /// Returns the way that has the right outcome, unless a difference is intended.
    pub fn reference(self) -> Self {
        Self {
            setup: Setup::Code,
            naming: Naming::Bytes,
            handle: Handle::Configured,
            entry: Entry::Check,
            place: Place::Alone,
            uses_store: false,
            ..self
        }
    }

    /// Returns whether the requests go to a store's own limiter, which has no scope.
    pub fn is_bare(&self) -> bool {
        self.play == Play::Bare && self.uses_store
    }

    fn has_method(&self) -> bool {
        let handle = self.handle;
        match self.entry {
            Entry::Check | Entry::UntilReadyN => !handle.is_wrapper(),
            // Only in virtual time does a pending call show that it waits for permits.
            Entry::UntilReady => !handle.is_wrapper() && !self.play.is_in_real_time(),
            Entry::UntilReadyBlocking => {
                handle.is_synchronous() && (self.play == Play::Local || self.setup == Setup::StartOnThread)
            }
            Entry::UntilAllReady => handle.is_synchronous(),
            Entry::CheckAll => handle.is_synchronous() || handle == Handle::Configured,
            Entry::OwnPeekAndCharge | Entry::OwnReserve | Entry::OwnMeter | Entry::OwnSpend => {
                handle == Handle::Configured
            }
            _ => true,
        }
    }

    fn can_be_set_up(&self) -> bool {
        if self.place == Place::AfterExact && !self.setup.is_from_file() {
            return false;
        }
        if self.is_bare() && !self.handle.is_wrapper() {
            return false;
        }
        match self.handle {
            Handle::Limiter if self.feature == Feature::Plan => false,
            handle if handle.is_scope() => {
                !self.uses_store && (self.setup.is_from_file() || self.mode == Mode::Approximate)
            }
            Handle::Exact => self.mode != Mode::Approximate,
            _ => true,
        }
    }
}

impl Costs {
    pub fn are_corrected(self) -> bool {
        matches!(self, Self::Estimated | Self::Spent)
    }

    fn of(play: Play, kind: Kind, entry: Entry) -> Self {
        // Memcached counts refused requests, so it has no single right result for mixed costs.
        let is_memcached = play == Play::Bare && kind == Kind::Fixed;
        if play.is_at_once() || is_memcached || !entry.takes_cost() {
            Self::One
        } else if entry.spends() {
            Self::Spent
        } else if entry.reserves() {
            Self::Estimated
        } else {
            Self::Mixed
        }
    }
}

impl fmt::Display for Way {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, play, setup, kind, mode, feature, naming, handle, entry, place, .. } = self;
        write!(f, "seed {seed}, {play:?}, {entry:?} ({place:?}) of {handle:?}, set up by {setup:?}, ")?;
        write!(f, "{kind:?}, {mode:?}, with {feature:?} ({naming:?})")
    }
}

fn pick<T: Copy>(values: &[T], random: &mut Random) -> T {
    *values.choose(random).expect("a dimension has values")
}
