//! Options from the command line and the environment.

/// Selects the measurements to run, and their accuracy.
pub struct Options {
    quick: bool,
    rounds: usize,
    /// A measurement runs only if its name contains all of these words.
    filter: Vec<String>,
}

impl Options {
    const ROUNDS: usize = 5;
    const QUICK_ROUNDS: usize = 3;

    pub fn read() -> Self {
        let args: Vec<String> = std::env::args().skip(1).collect();
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let asked = |flag: &str| args.iter().any(|arg| arg == flag);
        // `cargo test` runs the benchmarks without `--bench`. In that case, do only a quick smoke test.
        let quick = asked("--quick") || asked("--test") || !asked("--bench");
        let quick = quick || variable("PEERLIMIT_BENCH_QUICK").is_some_and(|value| value != "0");
        let rounds = variable("PEERLIMIT_BENCH_ROUNDS").and_then(|rounds| rounds.parse().ok());
        let rounds = rounds.unwrap_or(if quick { Self::QUICK_ROUNDS } else { Self::ROUNDS }).max(1);
        let filter = args.into_iter().filter(|arg| !arg.starts_with('-')).collect();
        Self { quick, rounds, filter }
    }

    pub fn rounds(&self) -> usize {
        self.rounds
    }

    /// Returns `quick` if this is a quick run, otherwise `full`.
    pub fn size<T>(&self, full: T, quick: T) -> T {
        if self.quick { quick } else { full }
    }

    /// Returns whether to run the measurement with this name.
    pub fn selects(&self, name: &str) -> bool {
        self.filter.iter().all(|word| name.contains(word.as_str()))
    }

    /// Like [`Self::selects`], for measurements with a slow setup. Quick runs skip them unless a filter is given.
    pub fn selects_slow(&self, name: &str) -> bool {
        self.selects(name) && !(self.quick && self.filter.is_empty())
    }
}
