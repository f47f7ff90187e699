use peerlimit::{Configured, OwnerTimeout};

async fn reply(tokens: &Configured, user: &str, parts: &[&str]) -> Result<bool, OwnerTimeout> {
    let (decision, reservation) = tokens.meter(user, 500).await?;
    if decision.allowed {
        for part in parts {
            println!("{part}"); // stands in for `socket.send(part).await?`
            reservation.add_cost(1);
        }
    }
    Ok(decision.allowed)
}
