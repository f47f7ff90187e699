//! Tests of clusters of real processes on several hosts. Each host is a network namespace of this machine. There are
//! three kinds of clusters:
//!
//! - Two hosts that are connected by a cable. Several processes run on each host. The tests cut the cable in one or
//!   both directions, or drop packets. They also stop and restart processes.
//! - Pods on a switch. Each pod runs one process. Pods have IPv4 addresses, IPv6 addresses or both, and find each other
//!   through a DNS server. The tests replace the pods in rolling deploys.
//! - Nodes with a static list of host names. The names do not exist yet, or the DNS server fails.
//!
//! The tests need root, `ip` and `iptables`, and fail without them.
//!
//! | environment variable | meaning | default |
//! |---|---|---|
//! | `PEERLIMIT_CUT_SECONDS` | how long a cut lasts after all nodes have noticed it | 8 |
//! | `PEERLIMIT_STOP_SECONDS` | how long a process is stopped, at least | 6 |
//! | `PEERLIMIT_RESTART_ROUNDS` | how many times all processes restart | 5 |

#![cfg(target_os = "linux")]

mod cluster;
mod cuts;
mod deploys;
mod families;
mod host;
mod kubernetes;
mod losses;
mod names;
mod networks;
mod pods;
mod restarts;
mod starts;
mod switch;
mod vanishing;
