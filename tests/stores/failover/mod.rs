//! Failover between two limiters: in virtual time with scripted failures, and with a real server.

mod breaker;
mod budget;
mod callbacks;
mod flapping;
mod load;
mod mirror;
mod rules;
mod scripted;
