use std::error::Error;

use peerlimit::Configured;

async fn reply(month: &Configured, user: &str, parts: &[&str]) -> Result<(), Box<dyn Error>> {
    let (_, budget) = month.meter(user, 50).await?;
    for part in parts {
        budget.spend(1).await?; // also fails if `meter` was refused
        println!("{part}"); // stands in for `socket.send(part).await?`
    }
    Ok(())
}
