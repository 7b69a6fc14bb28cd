// `run` appends this function to the recipe in docs/reference/metrics.md.

#[actix::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = Cluster::builder("a").bind_addr("127.0.0.1:0").start().await?;
    let scrape = scraper(node.clone())?;
    print!("{}", scrape());
    node.shutdown().await;
    Ok(())
}
