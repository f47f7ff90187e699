//! Sets `cfg(peerlimit_models)`, which makes `src/table` use loom's atomics. The usual `cfg(loom)` would also affect
//! tokio and other crates.

fn main() {
    println!("cargo::rustc-cfg=peerlimit_models");
}
