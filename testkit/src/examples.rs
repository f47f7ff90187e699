//! Finds the library's example programs.

use std::{env, path::PathBuf};

/// Returns the path of an example, as `cargo build --examples` builds it. The calling test may have another profile.
pub fn example(name: &str) -> PathBuf {
    // A test program is somewhere in the target folder. Cargo does not promise at which depth.
    let file = format!("debug/examples/{name}{}", env::consts::EXE_SUFFIX);
    let path = env::current_exe().unwrap().ancestors().map(|folder| folder.join(&file)).find(|path| path.is_file());
    path.unwrap_or_else(|| panic!("{file} is missing: run `cargo build --examples`"))
}
