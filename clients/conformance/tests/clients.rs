//! Presents the tests of every client to nextest, so that all languages share one concurrency budget and one report.
//!
//! Each file of tests or conformance cases is one test here, except that the HTTP files that can share an order service
//! form the test `shared`. `make all-clients` builds what they run.

#[path = "clients/election.rs"]
mod election;
#[path = "clients/languages.rs"]
mod languages;
#[path = "clients/verify.rs"]
mod verify;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use claimlock_conformance::options::sibling_binary;
use claimlock_conformance::server::Server;
use flate2::read::GzDecoder;
use libtest_mimic::{Arguments, Failed, Trial};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

const CLIENTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const COMPAT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/compat");
const PYTHON: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../python/.venv/bin/python");
const GO: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/go/conformance");
const JAVA: &str = "java/conformance/run.sh";
const RUST: &str = env!("CARGO_BIN_EXE_claimlock-rust-driver");
const RUST_ORDERS: &str = env!("CARGO_BIN_EXE_claimlock-rust-orders");

/// How much of a suite `make test-ci` runs. `make test-matrix` runs the rest.
#[derive(Clone, Copy, PartialEq)]
enum Gate {
    Full,
    Smoke,
}

/// The prefix of a test's name, by which `.config/nextest.toml` selects it.
fn tier(in_gate: bool) -> &'static str {
    if in_gate { "conformance" } else { "matrix" }
}

const SMOKE_FILES: [&str; 11] = [
    "closing",
    "data_loss",
    "defaults",
    "every_call",
    "first_and_replay",
    "marks_and_redirects",
    "own_completion",
    "renewal_connection",
    "timeouts",
    "users",
    "valid_retries",
];

/// The checkout suites that the gate runs in every language.
const SMOKE_CHECKOUTS: [&str; 3] = ["clients", "resumable", "released_rows"];

/// The other `calls` clients also have a smoke run over Pipeline.
const UNARY_ONLY: [&str; 2] = ["go", "java"];

/// These start at once and mostly wait for leases, so one case at a time would leave the CPUs idle.
const LIGHTWEIGHT: [&str; 3] = ["rust", "axum", "go"];

/// Suite, client, coverage and command.
#[rustfmt::skip]
const MATRIX: &[(&str, &str, Gate, &[&str])] = &[
    ("calls", "rust", Gate::Full, &[RUST]),
    ("calls", "typescript", Gate::Full, &["node", "typescript/dist/bundled/driver.js"]),
    ("calls", "python-async", Gate::Smoke, &[PYTHON, "python/conformance/driver.py", "--mode", "async"]),
    ("calls", "python-sync", Gate::Smoke, &[PYTHON, "python/conformance/driver.py", "--mode", "sync"]),
    ("calls", "go", Gate::Full, &[GO, "driver"]),
    ("calls", "java", Gate::Smoke, &[JAVA, "Driver"]),
    ("http", "axum", Gate::Full, &[RUST_ORDERS]),
    ("http", "gateway", Gate::Smoke, &[RUST_ORDERS, "--gateway"]),
    ("http", "go", Gate::Full, &[GO, "orders"]),
    ("http", "spring", Gate::Smoke, &[JAVA, "Orders"]),
    ("http", "express", Gate::Full, &["node", "typescript/dist/bundled/orders-express.js"]),
    ("http", "express4", Gate::Smoke, &["node", "typescript/dist/conformance/orders-express.js", "--express4"]),
    ("http", "hono", Gate::Smoke, &["node", "typescript/dist/conformance/orders-hono.js"]),
    ("http", "fastify", Gate::Smoke, &["node", "typescript/dist/conformance/orders-fastify.js"]),
    ("http", "nest", Gate::Smoke, &["node", "typescript/dist/conformance/orders-nest.js"]),
    ("http", "nest-fastify", Gate::Smoke, &["node", "typescript/dist/conformance/orders-nest.js", "--fastify"]),
    ("http", "fastapi", Gate::Full, &[PYTHON, "python/conformance/orders_fastapi.py"]),
    ("http", "fastapi-routes", Gate::Smoke, &[PYTHON, "python/conformance/orders_fastapi.py", "--routes"]),
    ("http", "django", Gate::Smoke, &[PYTHON, "python/conformance/orders_django.py"]),
    ("http", "django-asgi", Gate::Smoke, &[PYTHON, "python/conformance/orders_django.py", "--asgi"]),
    ("http", "flask", Gate::Smoke, &[PYTHON, "python/conformance/orders_flask.py"]),
    ("http", "wsgi", Gate::Smoke, &[PYTHON, "python/conformance/orders_flask.py", "--wsgi"]),
];

fn main() -> ExitCode {
    let tests = [
        conformance(),
        across_languages(),
        checkout(),
        python(),
        typescript(),
        released_keys(),
    ];
    libtest_mimic::run(
        &Arguments::from_args(),
        tests.into_iter().flatten().collect(),
    )
    .exit_code()
}

fn conformance() -> Vec<Trial> {
    let mut tests = Vec::new();
    for &(suite, client, gate, driver) in MATRIX {
        if suite == "http" {
            let test = async move |server: &Server| verify::passes(server.grpc(), driver).await;
            tests.push(with_server(&format!("conformance::{client}::verify"), test));
        }
        let jobs = if LIGHTWEIGHT.contains(&client) {
            "2"
        } else {
            "1"
        };
        let mut groups = BTreeMap::<(String, bool), Vec<PathBuf>>::new();
        for (stem, file) in files(&format!("conformance/cases/{suite}"), "", ".yaml") {
            let shares = suite == "http" && !fs::read_to_string(&file).unwrap().contains("alone:");
            let group = if shares { "shared" } else { &stem };
            for pipeline in [false, true] {
                if pipeline && (suite != "calls" || UNARY_ONLY.contains(&client)) {
                    continue;
                }
                let tier = tier((gate == Gate::Full && !pipeline) || SMOKE_FILES.contains(&&*stem));
                let transport = if pipeline { "pipeline" } else { suite };
                let name = format!("{tier}::{client}::{transport}::{group}");
                groups
                    .entry((name, pipeline))
                    .or_default()
                    .push(file.clone());
            }
        }
        for ((name, pipeline), files) in groups {
            tests.push(Trial::test(name, move || {
                let directory = tempfile::tempdir()?;
                let cases = directory.path().join("cases").join(suite);
                fs::create_dir_all(&cases)?;
                for file in files {
                    fs::copy(&file, cases.join(file.file_name().unwrap()))?;
                }
                run(command(env!("CARGO_BIN_EXE_claimlock-conformance"), ".")
                    .args([suite, "--client", client, "--jobs", jobs, "--directory"])
                    .arg(directory.path())
                    .args(pipeline.then_some("--pipeline"))
                    .args((client == "gateway").then_some("--gateway"))
                    .arg("--")
                    .args(driver))
            }));
        }
    }
    tests
}

fn across_languages() -> Vec<Trial> {
    let programs = |wanted_suite: &str, clients: &[&str]| -> Vec<languages::Program> {
        // The matrix's paths are relative to this directory.
        std::env::set_current_dir(CLIENTS).unwrap();
        let rows = MATRIX.iter();
        rows.filter(|(suite, client, ..)| *suite == wanted_suite && clients.contains(client))
            .map(|(_, client, _, words)| (*client, words.iter().map(|&word| word.into()).collect()))
            .collect()
    };
    let docs = |name: &str, selection: &'static str| {
        Trial::test(name, move || {
            run(command(PYTHON, "../tests/system/docs").args(["-m", "pytest", "-k", selection]))
        })
    };
    vec![
        Trial::test("languages::stress_election", move || {
            let names = ["rust", "typescript", "python-async", "go", "java"];
            let test = election::survives_faults(programs("calls", &names));
            tokio::runtime::Runtime::new()?.block_on(test);
            Ok(())
        }),
        docs(
            "languages::generated_stubs",
            "not (realtime or test_common_jobs.py or test_stub_)",
        ),
        docs(
            "matrix::languages::generated_stubs",
            "test_stub_ and not realtime",
        ),
        docs("languages::common_jobs", "test_common_jobs.py"),
        docs("languages::realtime_generated_stubs", "realtime"),
        with_server("languages::share_http_keys", async move |server| {
            let services = programs(
                "http",
                &["axum", "gateway", "express", "fastapi", "go", "spring"],
            );
            languages::share_http_keys(server.grpc(), services).await;
            Ok(())
        }),
        with_server("languages::share_claims_and_locks", async move |server| {
            let drivers = programs(
                "calls",
                &["rust", "typescript", "python-sync", "go", "java"],
            );
            languages::share_claims_and_locks(server.grpc(), drivers).await;
            Ok(())
        }),
    ]
}

/// The tests in `tests/system/effects` and `tests/system/shop`.
fn checkout() -> Vec<Trial> {
    let pytest = |group: &str, subject: &'static str, selection: &'static str| {
        Trial::test(format!("{group}::checkout_{subject}"), move || {
            let file = format!("test_{subject}.py");
            run(command(PYTHON, "../tests/system/effects")
                .args(["-m", "pytest", &file, "-k", selection])
                .env("KILLS", "15")
                .env("RUST_CHECKOUT", sibling_binary("claimlock-rust-checkout")?))
        })
    };
    let mut tests = vec![
        pytest("python", "schema", ""),
        pytest("python", "resumable_schema", ""),
        pytest("python", "schedule", ""),
        pytest("python", "resend_schema", ""),
        pytest("python", "administration", ""),
        pytest("python", "function_bodies", ""),
        pytest("python", "upgrade", ""),
        pytest("python", "rolling_deployment", ""),
        pytest("python", "hosting", ""),
        pytest("python", "manual", ""),
        pytest("python", "lock_patterns", ""),
        pytest("python", "tools", ""),
        pytest("python", "operator_setup", ""),
        pytest("python", "exports", ""),
        pytest("python", "incident", ""),
        pytest("languages", "takeover", ""),
        pytest("languages", "traces", ""),
        pytest("matrix::languages", "contention", ""),
        pytest("matrix::languages", "production", ""),
        pytest("languages", "kills", "resumed or resent"),
    ];
    // Each test starts new services, which takes longest in Python and Java.
    let languages = [
        ("rust", Gate::Full),
        ("typescript", Gate::Full),
        ("go", Gate::Full),
        ("python", Gate::Smoke),
        ("java", Gate::Smoke),
    ];
    for (language, gate) in languages {
        let subjects = [
            "clients",
            "resumable",
            "resumer",
            "resend",
            "older_schemas",
            "database_faults",
            "released_rows",
        ];
        tests.extend(subjects.map(|subject| {
            let tier = tier(gate == Gate::Full || SMOKE_CHECKOUTS.contains(&subject));
            pytest(&format!("{tier}::{language}"), subject, language)
        }));
    }
    // `make test-shop` has the long runs, and Chromium.
    let shop = [
        ("matrix::python::checkout_shop", "python"),
        ("matrix::typescript::checkout_shop", "typescript"),
        ("python::checkout_shop_web", "not (python or typescript)"),
    ];
    tests.extend(shop.map(|(name, selection)| {
        Trial::test(name, move || {
            run(command(PYTHON, "../tests/system/shop")
                .args(["-m", "pytest", "-k", selection])
                .arg("--ignore=test_browser.py"))
        })
    }));
    tests
}

fn python() -> Vec<Trial> {
    let pytest = |name: &str, marker: &'static str, path: PathBuf| {
        Trial::test(format!("python::{name}"), move || {
            run(command(PYTHON, "python")
                .args(["-m", "pytest", "-m", marker])
                .arg(path))
        })
    };
    files("python/tests", "test_", ".py")
        .into_iter()
        .map(|(stem, file)| pytest(&stem, "not stress", file))
        .chain([pytest("stress_tests", "stress", "tests".into())])
        .collect()
}

fn typescript() -> Vec<Trial> {
    let test = |(stem, _): (String, PathBuf)| {
        Trial::test(
            format!("typescript::{}", stem.replace('/', "_")),
            move || {
                run(command("node", "typescript")
                    .args(["--test", &format!("dist/test/{stem}.test.js")]))
            },
        )
    };
    files("typescript/test", "", ".test.ts")
        .into_iter()
        .map(test)
        .collect()
}

/// The programs in `tests/compat/programs` replay the keys that the released clients stored.
/// `tests/system/effects/test_released_rows.py` runs them on the application's rows.
fn released_keys() -> Vec<Trial> {
    // Each of the older fixtures has only the keys that its release added.
    const FIXTURES: [(&str, &[&str]); 2] = [("v2_to_v4", &["v2", "v3", "v4"]), ("v7", &["v7"])];
    let mut tests = Vec::new();
    for name in ["go", "java", "python", "typescript", "gateway"] {
        for (suffix, versions) in FIXTURES {
            let test = async move |server: &Server| {
                for version in versions {
                    restore_client_keys(server, version)?;
                }
                run(command(&format!("{COMPAT}/run.sh"), ".")
                    .args([name, "keys", "."])
                    .env_remove("RECORD")
                    .env("CLAIMLOCK_ENDPOINT", format!("http://{}", server.grpc())))
            };
            tests.push(with_server(&format!("compat::{name}_{suffix}"), test));
        }
    }
    tests
}

/// Loads the keys that the released clients stored into the server's embedded Redis.
fn restore_client_keys(server: &Server, version: &str) -> Result<(), Failed> {
    let file = File::open(format!("{COMPAT}/{version}/fixtures/clients.json.gz"))?;
    let keys: BTreeMap<String, (String, i64)> = serde_json::from_reader(GzDecoder::new(file))?;
    let mut redis = UnixStream::connect(server.data().join("redis.sock"))?;
    for (key, (dump, _)) in keys {
        // An inline command, whose quoted arguments can have hexadecimal escapes.
        let escape = |bytes: &[u8]| String::from_iter(bytes.iter().map(|b| format!("\\x{b:02x}")));
        let (name, dump) = (
            escape(key.as_bytes()),
            escape(&BASE64_STANDARD.decode(dump)?),
        );
        write!(redis, "RESTORE \"{name}\" 0 \"{dump}\"\r\n")?;
        let mut reply = String::new();
        BufReader::new(&redis).read_line(&mut reply)?;
        assert_eq!(reply, "+OK\r\n", "{key}");
    }
    Ok(())
}

fn with_server(
    name: &str,
    test: impl AsyncFnOnce(&Server) -> Result<(), Failed> + Send + 'static,
) -> Trial {
    Trial::test(name, move || {
        tokio::runtime::Runtime::new()?.block_on(async {
            let server = Server::start(&sibling_binary("claimlock")?, &[]).await?;
            test(&server).await
        })
    })
}

/// The matching files at any depth of a directory in `clients/`, each with its relative path less the suffix.
fn files(directory: &str, prefix: &str, suffix: &str) -> Vec<(String, PathBuf)> {
    let root = Path::new(CLIENTS).join(directory);
    let found: Vec<_> = walkdir::WalkDir::new(&root)
        .into_iter()
        .map(Result::unwrap)
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix))
        .filter_map(|entry| {
            let relative = entry.path().strip_prefix(&root).ok()?.to_str()?;
            Some((relative.strip_suffix(suffix)?.to_owned(), entry.into_path()))
        })
        .collect();
    assert!(!found.is_empty(), "no tests in {directory}");
    found
}

fn command(program: &str, directory: &str) -> Command {
    let mut command = Command::new(program);
    command
        .current_dir(Path::new(CLIENTS).join(directory))
        .env("CLAIMLOCK_BIN", sibling_binary("claimlock").unwrap());
    command
}

fn run(command: &mut Command) -> Result<(), Failed> {
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{command:?}: {status}").into()),
        Err(error) => Err(format!("{command:?}: {error}; run `make all-clients` first").into()),
    }
}
