//! An application that shares the ledger's database, with the role `claimlock_application`.

use super::common::*;
use crate::support::postgres;
use crate::support::requests::token;
use std::collections::BTreeMap;
use tokio_postgres::types::ToSql;

/// The error is the SQLSTATE and the detail.
pub type SqlResult = Result<(), (String, String)>;

pub fn sql_error(code: &str, detail: &str) -> SqlResult {
    Err((code.to_owned(), detail.to_owned()))
}

/// The arguments of `claimlock.complete`; `None` is NULL.
#[derive(Clone, Debug, Default)]
pub struct Completion<'a> {
    pub tenant: Option<&'a str>,
    pub scope: Option<&'a str>,
    pub key: Option<&'a str>,
    pub token: Option<String>,
    pub status: i32,
    pub headers: Option<&'a str>,
    pub body: Option<&'a [u8]>,
}

/// A completion without a response.
pub fn completion<'a>(key: &'a str, name: &str) -> Completion<'a> {
    Completion {
        tenant: Some("default"),
        scope: Some(""),
        key: Some(key),
        token: Some(token(name)),
        ..Completion::default()
    }
}

impl Completion<'_> {
    /// The equivalent RPC. The headers must be a JSON object of strings.
    pub fn to_request(&self) -> CompleteRequest {
        let text = |part: Option<&str>| part.unwrap_or_default().to_owned();
        let headers: BTreeMap<&str, &str> =
            serde_json::from_str(self.headers.unwrap_or("{}")).unwrap();
        CompleteRequest {
            tenant: text(self.tenant),
            scope: text(self.scope),
            key: text(self.key),
            claim_token: self.token.clone().unwrap_or_default(),
            response: Some(StoredResponse {
                status: self.status,
                headers: headers.into_iter().map(header).collect(),
                ..response(self.body.unwrap_or_default())
            }),
            ..CompleteRequest::default()
        }
    }
}

pub fn header((name, value): (&str, &str)) -> Header {
    Header {
        name: name.to_owned(),
        value: value.to_owned().into(),
    }
}

pub struct Application(Client);

impl Application {
    /// Also creates the table `payments`.
    pub async fn connect(url: &str) -> Self {
        let sql = postgres::connect(url).await.unwrap();
        let setup = "CREATE TABLE payments (key text NOT NULL);
            GRANT SELECT, INSERT ON payments TO claimlock_application;
            SET ROLE claimlock_application";
        execute(&sql, setup).await;
        Self(sql)
    }

    pub async fn run(&self, statement: &str) {
        execute(&self.0, statement).await;
    }

    pub async fn query(&self, query: &str, values: &[&(dyn ToSql + Sync)]) -> SqlResult {
        let Err(error) = self.0.query(query, values).await else {
            return Ok(());
        };
        let error = error.as_db_error().unwrap();
        assert!(!error.message().is_empty());
        sql_error(error.code().code(), error.detail().unwrap_or_default())
    }

    pub async fn complete(&self, c: &Completion<'_>) -> SqlResult {
        let query = "SELECT claimlock.complete($1, $2, $3, $4, $5, $6::text::json, $7)";
        let values: [&(dyn ToSql + Sync); 7] = [
            &c.tenant, &c.scope, &c.key, &c.token, &c.status, &c.headers, &c.body,
        ];
        self.query(query, &values).await
    }

    /// Abandons the claim of token `a`.
    pub async fn abandon(&self, key: &str, effect: Option<&str>, reason: &str) -> SqlResult {
        let query = "SELECT claimlock.abandon('default', '', $1, $2, $3, $4)";
        self.query(query, &[&key, &token("a"), &effect, &reason])
            .await
    }

    /// The work. Only the claim prevents a duplicate.
    pub async fn pay(&self, key: &str) {
        let pay = "INSERT INTO payments VALUES ($1)";
        self.query(pay, &[&key]).await.unwrap();
    }

    /// Pays and completes in a transaction that stays open.
    pub async fn begin_payment(&self, key: &str, name: &str) -> SqlResult {
        self.run("BEGIN").await;
        self.pay(key).await;
        self.complete(&completion(key, name)).await
    }

    pub async fn commit_payment(&self, key: &str, name: &str) -> SqlResult {
        let result = self.begin_payment(key, name).await;
        // PostgreSQL rolls back instead if a statement failed.
        self.run("COMMIT").await;
        result
    }

    pub async fn payments(&self) -> Vec<String> {
        let rows = self.0.query("SELECT key FROM payments ORDER BY key", &[]);
        rows.await.unwrap().iter().map(|row| row.get(0)).collect()
    }
}
