//! The fields with which an operator completes a claim: a function's value, or an HTTP response.

use claimlock_client::proto::StoredResponse;
use maud::{Markup, html};

use super::super::records::response::{self, JSON};
use super::action::Item;
use super::context::Context;

const VALUE: &str = "value";
const HTTP: &str = "http";

pub(super) async fn fields(context: &Context<'_>, items: &[Item]) -> Markup {
    let is_value = match context.get("kind") {
        "" => {
            let first = items[0].read_claim(&context.console.client).await;
            matches!(first, Ok(Some(claim)) if !response::is_http(&claim.info))
        }
        kind => kind == VALUE,
    };
    html! {
        fieldset {
            legend { "What retries get" }
            label.cell { input type="radio" name="kind" value=(VALUE) checked[is_value]; "The return value of a function or task" }
            label.cell { input type="radio" name="kind" value=(HTTP) checked[!is_value]; "An HTTP response, from middleware or the gateway" }
        }
        label.for-http { "HTTP status to replay, such as 201" input name="status" value=(context.get("status")) inputmode="numeric" autocomplete="off"; }
        @if items.len() == 1 {
            label {
                span.for-value { "Value, as JSON; null if it returns nothing" }
                span.for-http { "Response body (optional)" }
                // The HTML parser drops the first line break.
                textarea name="body" rows="4" { "\n" (context.get("body")) }
            }
            label.for-http { "Content type" input name="type" value=(context.all("type").next().unwrap_or(JSON)); }
        } @else {
            p.for-value.muted { "Every retry gets null. To store another value, complete each claim from its own page." }
        }
    }
}

pub(super) fn parse(context: &Context<'_>, count: usize) -> Result<StoredResponse, String> {
    // Browsers send every line break as CRLF.
    let body = context.get("body").replace("\r\n", "\n");
    let is_value = context.get("kind") == VALUE;
    if count > 1 && !body.is_empty() {
        let why =
            "a selection takes only a status, or one user's response would be replayed to others";
        return Err(why.into());
    }
    if is_value {
        let stored = response::value(if count > 1 { "null" } else { &body });
        return response::check(&stored).map(|()| stored);
    }
    let status = match context.get("status").trim().parse() {
        Ok(status @ 200..600) => status,
        _ => return Err("enter a status from 200 to 599".into()),
    };
    let content_type = context.get("type").trim();
    let has_type = !content_type.is_empty() && !body.is_empty();
    let stored = StoredResponse {
        status,
        headers: Vec::from_iter(has_type.then(|| response::content_type(content_type))),
        body: body.into(),
    };
    response::check(&stored).map(|()| stored)
}
