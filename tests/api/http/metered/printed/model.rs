/// Stands in for your provider.
async fn ask_model(_prompt: String) -> std::io::Result<impl Stream<Item = String> + Unpin> {
    Ok(stream::iter(["an".into(), "answer".into()]))
}
