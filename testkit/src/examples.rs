//! Finds the library's example programs.

use std::{env, path::PathBuf};

/// Returns the path of an example, as `cargo build --examples` builds it. The calling test may have another profile.
pub fn example(name: &str) -> PathBuf {
    // A test program is in `TARGET/PROFILE/deps`.
    let test = env::current_exe().unwrap();
    let target = test.ancestors().nth(3).unwrap();
    let path = target.join("debug/examples").join(format!("{name}{}", env::consts::EXE_SUFFIX));
    assert!(path.is_file(), "{} is missing: run `cargo build --examples`", path.display());
    path
}
