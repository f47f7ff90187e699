//! New members that stay sick for minutes, as in a deploy that stalls.
//!
//! | module | holds |
//! |---|---|
//! | `service` | nodes with limits of each kind |
//! | `clients` | the customers of the healthy nodes, and the wrong answers that they can notice |
//! | `sickness` | the life of a sick member |
//! | `grid` | one test for each sickness, in which all calls go to the healthy nodes |
//! | `serving` | nodes that get calls although they lack the counts |
//! | `restarts` | restarts of a node that waits for the counts |

mod clients;
mod grid;
mod restarts;
pub mod service;
mod serving;
mod sickness;
