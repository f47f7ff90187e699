//! Whole limiters on a network in memory, under faults, in long runs, or with a recipe of the guide.
//!
//! Use this folder for the handles, the middleware and the task that drives an engine. `peerlimit_testkit::virtual_net`
//! has the network, with its pauses, kills, partitions and wrong clocks.

#![allow(clippy::disallowed_methods, reason = "tests on the paused clock of tokio")]

mod admission_by_peek;
mod cuts;
mod events;
mod floods;
mod interrupted_starts;
mod late_updates;
mod login_recipe;
mod members;
mod months;
mod pauses;
mod plan_changes;
mod receipts;
mod refills;
mod repeatable;
mod returns;
mod settlements;
mod several;
mod shop;
mod sick_members;
mod slow_owners;
#[cfg(unix)]
mod socket_errors;
mod stalls;
mod starts;
mod streams;
mod wall_clocks;
