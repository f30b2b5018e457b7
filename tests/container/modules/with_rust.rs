//! Testcontainers' module for Rust, with an initial script.
use testcontainers_modules::postgres::Postgres;
use testcontainers_modules::testcontainers::{ImageExt, runners::SyncRunner};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let image = Postgres::default().with_init_sql(std::fs::read("init.sql")?);
    // The module cannot look the port up, because Debian 12's podman reports it without an address.
    let _server = image.with_name("neon-local").with_tag("latest").with_mapped_port(15432, 5432.into()).start()?;
    let url = "postgres://postgres:postgres@127.0.0.1:15432/postgres";
    let note: String = postgres::Client::connect(url, postgres::NoTls)?.query_one("table notes", &[])?.get(0);
    println!("{note}");
    Ok(())
}
