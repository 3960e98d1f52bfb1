//! Claims one key on the server named by the argument, and prints whether the result was replayed.

use claimlock_client::{Claim, Client, Idempotency, Policy, Request, Response, WorkError};

async fn charge(_: &Claim) -> Result<Response, WorkError<&'static str>> {
    Ok(Response::new(201, "charged"))
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let endpoint = std::env::args().nth(1).unwrap();
    let client = Client::connect_lazily(endpoint.as_str()).unwrap();
    let request = Request::new("order-1001").on_lease_over(Policy::MarkUncertain);
    match client.idempotent(&request, charge).await.unwrap() {
        Idempotency::Done { replayed, .. } => println!("{replayed}"),
        _ => panic!("the key was neither claimed nor replayed"),
    }
}
