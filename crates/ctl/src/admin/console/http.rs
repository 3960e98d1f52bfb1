//! Routes requests, and keeps other sites and other local users out.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::{Html, IntoResponse as _, Redirect, Response};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use bytes::Bytes;
use claimlock_client::proto::GetCredentialRequest;
use claimlock_client::{Failure, FailureKind};
use futures_util::future::{BoxFuture, FutureExt as _, Shared};
use http::{Method, StatusCode};
use maud::{Markup, html};
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

use super::super::data_loss;
use super::context::{Console, Context, PREVIOUS, SUBMISSION};
use super::{claim, claims, confirm, locks, overview, step_form, steps, view};

const POLICY: &str = "default-src 'none'; style-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'";
const HEADERS: [(&str, &str); 4] = [
    ("content-security-policy", POLICY),
    ("cache-control", "no-store"),
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];
const MAX_FORM_BYTES: usize = 4 << 20;
const SUBMISSIONS_KEPT: usize = 32;
/// How soon a page reports an unreachable server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

type Refusal = (StatusCode, &'static str);
const NOT_FOUND: Refusal = (
    StatusCode::NOT_FOUND,
    "Not found. Open the whole URL that claimlock console printed; it changes at every start.",
);
const UNKNOWN_PAGE: Refusal = (StatusCode::NOT_FOUND, "This page does not exist.");
const TOO_LARGE: Refusal = (StatusCode::PAYLOAD_TOO_LARGE, "The form is too large.");
const EXPIRED: Refusal = (
    StatusCode::GONE,
    "This page has expired. Select the items again.",
);

type Page = (StatusCode, Html<String>);

/// A posted form, to which the browser is redirected so that Back and Reload work.
#[derive(Clone)]
enum Submission {
    Selection(Bytes),
    /// Runs once, even after a double click, and finishes if the browser disconnects.
    Action(Shared<BoxFuture<'static, Page>>),
}

pub(super) struct Site {
    submissions: Mutex<VecDeque<(String, Submission)>>,
    console: Console,
    secret: String,
    hosts: [String; 2],
}

impl Site {
    pub(super) fn new(console: Console, port: u16) -> Self {
        Self {
            submissions: Mutex::default(),
            console,
            secret: BASE64_URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>()),
            hosts: ["127.0.0.1", "localhost"].map(|host| format!("{host}:{port}")),
        }
    }

    pub(super) fn url(&self) -> String {
        format!("http://{}/{}/", self.hosts[0], self.secret)
    }

    pub(super) fn router(self) -> Router {
        async fn handle(State(site): State<Arc<Site>>, request: Request) -> Response {
            (HEADERS, site.respond(request).await).into_response()
        }
        Router::new().fallback(handle).with_state(Arc::new(self))
    }

    /// Returns the name of the requested page.
    fn admit<'a>(&self, request: &'a http::request::Parts) -> Result<&'a str, Refusal> {
        let header = |name| request.headers.get(name)?.to_str().ok();
        let host = header("host").filter(|host| self.hosts.iter().any(|own| own == host));
        let host = host.ok_or((
            StatusCode::FORBIDDEN,
            "Wrong Host. A tunnel must use the same port at both ends.",
        ))?;
        let path = request.uri.path().strip_prefix('/');
        let (secret, page) = path.and_then(|p| p.split_once('/')).ok_or(NOT_FOUND)?;
        if secret.as_bytes().ct_ne(self.secret.as_bytes()).into() {
            return Err(NOT_FOUND);
        }
        match (&request.method, page) {
            (&Method::GET, _) => Ok(page),
            (&Method::POST, "confirm" | "apply")
                if header("origin") == Some(&format!("http://{host}")) =>
            {
                Ok(page)
            }
            (&Method::POST, _) => Err((
                StatusCode::FORBIDDEN,
                "Only the console's own forms are accepted.",
            )),
            _ => Err(NOT_FOUND),
        }
    }

    async fn respond(self: Arc<Self>, request: Request) -> Result<Response, Refusal> {
        let (request, body) = request.into_parts();
        let page = self.admit(&request)?;
        let query = request.uri.query().unwrap_or_default();
        let page = match page {
            "style.css" => {
                let css = ([("content-type", "text/css")], include_str!("style.css"));
                return Ok(css.into_response());
            }
            "confirm" | "apply" if request.method == Method::POST => {
                let Ok(form) = axum::body::to_bytes(body, MAX_FORM_BYTES).await else {
                    return Ok(self.error_page(TOO_LARGE).await.into_response());
                };
                let target = format!("form?{SUBMISSION}={}", self.submit(page, form));
                return Ok(Redirect::to(&target).into_response());
            }
            "form" => match self.submission(query) {
                Some(Submission::Selection(form)) => {
                    let fields = [&form[..], query.as_bytes()].join(&b'&');
                    self.page("confirm", &fields).await
                }
                Some(Submission::Action(result)) => result.await,
                None => self.error_page(EXPIRED).await,
            },
            "" | "claims" | "claim" | "steps" | "locks" | "lock" => {
                self.page(page, query.as_bytes()).await
            }
            _ => self.error_page(UNKNOWN_PAGE).await,
        };
        Ok(page.into_response())
    }

    /// Returns the submission's ID.
    fn submit(self: &Arc<Self>, page: &str, form: Bytes) -> String {
        let id = page.to_owned() + &BASE64_URL_SAFE_NO_PAD.encode(Sha256::digest(&form));
        let mut submissions = self.submissions.lock().expect("mutex poisoned");
        // The browser keeps no copy of a page, so Back needs this to show what was typed.
        let previous = field(&form, PREVIOUS).filter(|_| page == "confirm");
        let is_previous = |known: &&mut (String, _)| previous.as_ref() == Some(&known.0);
        if let Some((_, Submission::Selection(old))) = submissions.iter_mut().find(is_previous) {
            *old = [&form[..], b"edit=1"].join(&b'&').into();
        }
        if submissions.iter().all(|known| known.0 != id) {
            let submission = if page == "apply" {
                let site = self.clone();
                let action = async move { site.page("apply", &form).await };
                let action = action.boxed().shared();
                tokio::spawn(action.clone());
                Submission::Action(action)
            } else {
                Submission::Selection(form)
            };
            submissions.push_front((id.clone(), submission));
            submissions.truncate(SUBMISSIONS_KEPT);
        }
        id
    }

    fn submission(&self, query: &str) -> Option<Submission> {
        let id = field(query.as_bytes(), SUBMISSION)?;
        let submissions = self.submissions.lock().expect("mutex poisoned");
        Some(submissions.iter().find(|known| known.0 == id)?.1.clone())
    }

    /// Read for every page, because a credential can be rotated or revoked. Also returns why the
    /// roles are unknown.
    async fn context<'a>(
        &'a self,
        page: &'a str,
        encoded: &[u8],
    ) -> (Context<'a>, Option<Failure>) {
        let client = self.console.client.with_call_timeout(CONNECT_TIMEOUT);
        let credential = client.get_credential(GetCredentialRequest::default());
        let (credential, losses) = tokio::join!(credential, data_loss::list(&client));
        let failure = credential.as_ref().err().cloned();
        let context = Context {
            console: &self.console,
            page,
            fields: url::form_urlencoded::parse(encoded).into_owned().collect(),
            roles: credential.unwrap_or_default().roles,
            losses,
        };
        (context, failure)
    }

    async fn page(&self, page: &str, encoded: &[u8]) -> Page {
        let (context, failure) = Box::pin(self.context(page, encoded)).await;
        let result = match failure {
            Some(failure) => Err(failure),
            None => Box::pin(render(&context)).await,
        };
        let (status, html) = match result {
            Ok(html) => (StatusCode::OK, html),
            Err(failure) => (status(&failure), view::failure_page(&context, &failure)),
        };
        (status, Html(html.into_string()))
    }

    async fn error_page(&self, (status, message): Refusal) -> Page {
        let (context, _) = Box::pin(self.context("error", b"")).await;
        let body = html! { p.notice.bad role="alert" { (message) } };
        let html = view::layout(&context, "Cannot load this page", None, &body);
        (status, Html(html.into_string()))
    }
}

fn field(encoded: &[u8], name: &str) -> Option<String> {
    let mut fields = url::form_urlencoded::parse(encoded);
    Some(fields.find(|field| field.0 == name)?.1.into_owned())
}

async fn render(context: &Context<'_>) -> Result<Markup, Failure> {
    match context.page {
        "claims" => claims::page(context).await,
        "claim" => claim::page(context).await,
        "locks" => locks::list(context).await,
        "lock" => locks::one(context).await,
        "steps" => Ok(steps::page(context).await),
        "confirm" | "apply" if context.has(step_form::ACTION) => Ok(step_form::page(context).await),
        "confirm" | "apply" => Ok(confirm::page(context).await),
        _ => Ok(overview::page(context).await),
    }
}

fn status(failure: &Failure) -> StatusCode {
    match failure.kind {
        FailureKind::Invalid => StatusCode::BAD_REQUEST,
        FailureKind::Unauthenticated | FailureKind::Forbidden => StatusCode::FORBIDDEN,
        _ => StatusCode::BAD_GATEWAY,
    }
}
