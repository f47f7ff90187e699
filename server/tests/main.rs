//! The tests of the server. They are one program, because each takes seconds to link.
//!
//! A test that needs another program, or measures memory, is ignored. `.ci/slow-tests` runs it.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "test helpers fail by panicking")]
#![allow(clippy::disallowed_methods, reason = "tests of processes run in real time")]

mod bans;
mod bearer_tokens;
mod bursts;
mod client;
#[cfg(target_os = "linux")]
mod clocks;
mod colleagues;
#[cfg(target_os = "linux")]
mod connections;
mod costs;
mod counts;
mod curl;
mod customers;
mod decisions;
mod defaults;
mod diagnosis;
mod envoy_api;
mod forward_auth;
mod grpc;
mod json_answer;
mod lists;
mod logins;
mod long_descriptors;
#[cfg(target_os = "linux")]
mod memory;
mod modes;
mod mostly_local;
mod names;
mod normal_forms;
mod operation;
mod own_limits;
mod proxies;
mod quota_mode;
mod raised_limits;
mod rollouts;
mod rules;
#[cfg(unix)]
mod secrets;
mod settings;
mod sidecar;
#[cfg(unix)]
mod snapshots;
mod status;
mod support;
#[cfg(target_os = "linux")]
mod surroundings;
#[cfg(target_os = "linux")]
mod systemd;
mod times;
#[cfg(target_os = "linux")]
mod tls;
mod top;
mod undecided;
mod windows;
mod zones;
