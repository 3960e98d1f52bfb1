//! The attributes of `tests/it`.

use proc_macro::{Delimiter, TokenStream, TokenTree};

/// Declares a test `name::redis`, `name::ledger`, `name::cluster` and `name::quorum` for each backend that meets its needs.
///
/// The function takes a `&mut Fixture` with the default settings, or the `Backend` to start its own.
///
/// | Argument | The test | Backends |
/// |---|---|---|
/// | `claims` | uses claims | Redis, Cluster, ledger |
/// | `locks` | uses locks | Redis, Cluster, quorum |
/// | `fifo` | needs waiters to be served in strict order | not the quorum |
/// | `shared` | needs SHARED mode | not the quorum |
/// | `redis_locks` | reads, loses or delays the locks in `--redis-url` | not the quorum |
/// | `redis_claims` | needs Redis to be the source of truth for claims | not the ledger |
/// | `single_node` | needs one Redis process, for example behind a proxy | not Cluster |
/// | `multi_thread` | runs on Tokio's multi-threaded runtime | |
#[proc_macro_attribute]
pub fn behaviour(arguments: TokenStream, function: TokenStream) -> TokenStream {
    let mut backends = Vec::new();
    let mut excluded = Vec::new();
    let mut runtime = "new_current_thread";
    for argument in arguments.to_string().split(',') {
        match argument.trim() {
            "claims" => backends.extend(["Redis", "Cluster", "Ledger"]),
            "locks" => backends.extend(["Redis", "Cluster", "Quorum"]),
            "fifo" | "shared" | "redis_locks" => excluded.push("Quorum"),
            "redis_claims" => excluded.push("Ledger"),
            "single_node" => excluded.push("Cluster"),
            "multi_thread" => runtime = "new_multi_thread",
            other => panic!("unknown argument {other:?}; see tests/macros/src/lib.rs"),
        }
    }
    assert!(!backends.is_empty(), "expected `claims`, `locks` or both");
    backends.sort_unstable();
    backends.dedup();
    backends.retain(|backend| !excluded.contains(backend));

    let (name, parameters) = signature(function.clone()).expect("expected a function");
    let body = if parameters.ends_with("Fixture") {
        format!(
            "let mut fixture = crate::support::Fixture::start(backend).await;
             super::{name}(&mut fixture).await;
             fixture.finish().await;"
        )
    } else {
        format!("super::{name}(backend).await;")
    };
    let tests = backends.iter().map(|backend| {
        let test = backend.to_lowercase();
        let ignore = match (ignore_attribute(&name), *backend) {
            ("", "Cluster") => r#"#[ignore = "make test-cluster"]"#,
            (attribute, _) => attribute,
        };
        format!("#[test] {ignore} fn {test}() {{ run(crate::support::Backend::{backend}) }}")
    });
    let module = format!(
        "mod {name} {{
             fn run(backend: crate::support::Backend) {{
                 let test: std::pin::Pin<Box<dyn Future<Output = ()>>> = Box::pin(async move {{ {body} }});
                 tokio::runtime::Builder::{runtime}().enable_all().build().unwrap().block_on(test);
             }}
             {}
         }}",
        tests.collect::<String>()
    );
    let module = module.parse().expect("the template is valid");
    [function, module].into_iter().collect()
}

/// Adds `#[ignore]` to a generated test if its name says that it must run alone.
#[proc_macro_attribute]
pub fn ignore_by_name(_: TokenStream, function: TokenStream) -> TokenStream {
    let (name, _) = signature(function.clone()).expect("expected a function");
    let attribute = ignore_attribute(&name).parse();
    TokenStream::from_iter([attribute.expect("the attribute is valid"), function])
}

/// Only nextest can run a test alone, so `cargo test` leaves these out.
fn ignore_attribute(name: &str) -> &'static str {
    match name.split_once('_') {
        Some(("stress", _)) => r#"#[ignore = "make test-stress"]"#,
        Some(("realtime", _)) => r#"#[ignore = "make test-rest"]"#,
        _ => "",
    }
}

/// A function's name and parameter list.
fn signature(function: TokenStream) -> Option<(String, String)> {
    let mut tokens = function.into_iter();
    tokens.find(|token| token.to_string() == "fn")?;
    match (tokens.next()?, tokens.next()?) {
        (name, TokenTree::Group(list)) if list.delimiter() == Delimiter::Parenthesis => {
            let parameters = list.stream().to_string();
            Some((name.to_string(), parameters.trim_end_matches(',').into()))
        }
        _ => None,
    }
}
