//! The samples of the guide's page "Logins". The folder `printed` has their text.

#[cfg(unix)]
mod fleet;
mod lockout;
#[cfg(unix)]
mod passwords;

#[test]
fn guide_has_the_tested_samples() {
    let page = include_str!("../../../src/guide/logins.md");
    for sample in [
        include_str!("printed/logins.rs"),
        include_str!("printed/reset.rs"),
        include_str!("printed/axum.rs"),
        include_str!("printed/closed.rs"),
        include_str!("printed/lockout.rs"),
    ] {
        assert!(page.contains(sample), "the page lacks:\n{sample}");
    }
}
