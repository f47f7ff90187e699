/// Stands in for your provider.
async fn ask_model() -> io::Result<impl Stream<Item = &'static str>> {
    Ok(tokio_stream::iter(["an", "answer"]))
}
