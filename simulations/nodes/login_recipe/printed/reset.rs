use peerlimit::OwnerTimeout;

impl Logins {
    pub async fn reset(&self, client: IpAddr, name: &str) -> Result<(), OwnerTimeout> {
        let network = keys::addr_with_ipv6_prefix(client, 48);
        let name = name.trim().to_lowercase();
        self.pairs.reset(keys::parts([&network, name.as_bytes()])).await?;
        self.accounts.reset(&name).await
    }
}
