use std::net::IpAddr;

use peerlimit::{Configured, Decision, Limiter, Quota, Scope, keys};

/// Your own middleware adds this if a signed cookie proves an earlier login as `name`.
#[derive(Clone)]
pub struct KnownDevice { pub id: u64, pub name: String }

pub enum Outcome { LoggedIn, Wrong, Unavailable, Refused { seconds: u64 } }

#[derive(Clone)]
pub struct Logins {
    attempts: Scope,
    networks: Configured,
    pairs: Configured,
    accounts: Configured,
    devices: Configured,
}

impl Logins {
    pub fn new(limiter: &Limiter) -> Self {
        let failures = |name, count| {
            limiter.scope(name, Quota::per_hour(count)).exact().mostly_local().into()
        };
        Self {
            attempts: limiter.scope("login-attempts", Quota::per_minute(600)),
            networks: failures("login-networks", 100),
            pairs: failures("login-pairs", 5),
            accounts: failures("login-accounts", 50),
            devices: failures("login-devices", 5),
        }
    }

    pub async fn attempt(
        &self,
        client: IpAddr,
        device: Option<&KnownDevice>,
        name: &str,
        password: &str,
    ) -> Outcome {
        let network = keys::addr_with_ipv6_prefix(client, 48);
        let decision = self.attempts.check(&network);
        if !decision.allowed {
            return refused(decision);
        }
        let normalise = |name: &str| name.trim().to_lowercase();
        let name = normalise(name);
        let limits = match device {
            Some(known) if normalise(&known.name) == name => {
                vec![(&self.devices, keys::parts([&name, &known.id.to_string()]))]
            }
            _ => vec![
                (&self.networks, network.clone()), // first, because it bounds invented names
                (&self.pairs, keys::parts([&network, name.as_bytes()])),
                (&self.accounts, name.clone().into()),
            ],
        };
        // Counts a failure in advance, under all limits or under none.
        match Configured::check_all(&limits).await {
            Ok(decision) if decision.allowed => {}
            Ok(decision) => return refused(decision),
            Err(_) => return Outcome::Unavailable,
        }
        let outcome = match verify(&name, password).await {
            Some(false) => return Outcome::Wrong,
            Some(true) => Outcome::LoggedIn,
            None => Outcome::Unavailable,
        };
        for (limit, key) in limits {
            limit.refund(key, 1); // finishes in the background
        }
        outcome
    }
}

fn refused(decision: Decision) -> Outcome {
    Outcome::Refused { seconds: decision.retry_after.unwrap_or_default().as_secs() + 1 }
}
