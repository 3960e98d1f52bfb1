use claimlock_client::{WorkError, effects::Recovery};
use reqwest::{StatusCode, redirect, retry};
use serde_json::json;
use std::time::Duration;

pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub struct Charge {
    pub id: String,
    pub paid: bool,
}

pub struct Bank {
    pub http: reqwest::Client,
    pub url: String,
}

impl Bank {
    pub fn new(url: String) -> reqwest::Result<Self> {
        let http = reqwest::Client::builder()
            .redirect(redirect::Policy::none())
            .retry(retry::never())
            .connect_timeout(Duration::from_secs(5))
            .timeout(Duration::from_secs(20))
            .build()?;
        Ok(Self { http, url })
    }

    pub async fn charge(&self, cents: u64, reference: &str) -> Result<Charge, WorkError<BoxError>> {
        let unknown = |error: reqwest::Error| WorkError::unknown_effect(error.into());
        let body = json!({ "cents": cents, "metadata": { "reference": reference } });
        let request = self.http.post(format!("{}/charges", self.url)).json(&body);
        let response = match request.send().await {
            // Only with redirects off, and for the first request, does this prove that nothing was sent.
            Err(error) if error.is_connect() => return Err(WorkError::no_effect(error.into())),
            result => result.map_err(unknown)?,
        };
        match response.status() {
            // A decline is a result.
            StatusCode::OK | StatusCode::PAYMENT_REQUIRED => response.json().await.map_err(unknown),
            status => Err(WorkError::unknown_effect(format!("got {status}").into())),
        }
    }

    pub async fn find(&self, reference: &str) -> Result<Recovery<Charge>, BoxError> {
        let url = format!("{}/charges?reference={reference}", self.url);
        let response = self.http.get(url).send().await?;
        if response.status() != StatusCode::OK {
            return Err(format!("got {}", response.status()).into());
        }
        let mut charges: Vec<Charge> = response.json().await?;
        Ok(charges.pop().map_or(Recovery::NotFound, Recovery::Found))
    }
}
