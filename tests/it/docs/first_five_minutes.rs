//! Types the commands of docs/getting-started/first-five-minutes.md into real terminals, and compares their output with the page.
//!
//! A `sh` block is typed into the terminal that the preceding text names last ("terminal 1", "terminal 2" or "both terminals"),
//! or else into that of the previous block. A `text` block is that terminal's next output, exactly, except for fencing tokens,
//! which only have to be in the same order as on the page. A block must finish before the next is typed, unless more of its
//! output follows further down. `…` stands for any text within a line.

use crate::support::pages::{Block, blocks, page};
use crate::support::terminal::Terminal;
use crate::support::{Backend, Fixture, eventually, program};
use regex::Regex;
use tempfile::TempDir;

const FENCING_TOKEN_DIGITS: usize = 16;

/// Pairs each block with the index of its terminal.
fn steps(page: &str) -> Vec<(usize, Block)> {
    let names = [
        ("terminal 1", 0..1),
        ("terminal 2", 1..2),
        ("both terminals", 0..2),
    ];
    let (mut steps, mut terminals) = (Vec::new(), 0..1);
    for block in blocks(page) {
        let prose = block.prose.to_lowercase().replace('\n', " ");
        let named = names.iter().filter(|(name, _)| prose.contains(name));
        if let Some((_, last)) = named.max_by_key(|(name, _)| prose.rfind(name)) {
            terminals = last.clone();
        }
        assert!(["sh", "text"].contains(&&*block.language), "{block:?}");
        // The test has its own server.
        if block.text != "make run\n" {
            steps.extend(terminals.clone().map(|index| (index, block.clone())));
        }
    }
    steps
}

/// Replaces each fencing token with `#`, and returns the tokens.
fn mask_tokens(text: &str) -> (String, Vec<u64>) {
    let (mut masked, mut tokens) = (String::new(), Vec::new());
    for piece in text.split_inclusive(|c: char| !c.is_ascii_digit()) {
        let digits = piece.trim_end_matches(|c: char| !c.is_ascii_digit());
        if digits.len() < FENCING_TOKEN_DIGITS {
            masked += piece;
        } else {
            tokens.push(digits.parse().unwrap());
            masked += &piece.replacen(digits, "#", 1);
        }
    }
    (masked, tokens)
}

/// Whether two transcripts are equal, and their fencing tokens are in the same order.
fn is_equivalent(expected: &str, actual: &str) -> bool {
    let [expected, actual] = [expected, actual].map(|text| {
        let (masked, tokens) = mask_tokens(text);
        let rank = |token| tokens.iter().filter(|other| *other < token).count();
        (masked, Vec::from_iter(tokens.iter().map(rank)))
    });
    let pattern = format!("^{}$", regex::escape(&expected.0).replace('…', ".+"));
    Regex::new(&pattern).unwrap().is_match(&actual.0) && expected.1 == actual.1
}

/// Waits until the output is accepted, and fails if the typed commands finish first.
async fn expect(terminal: &Terminal, block: &Block, accept: impl Fn(&str, bool) -> bool) -> String {
    let what = format!("line {}:\n{}", block.line, block.text);
    eventually(&what, async || {
        let (output, finished) = terminal.output();
        let is_accepted = accept(&output, finished);
        assert!(is_accepted || !finished, "{what}\nprinted:\n{output}");
        is_accepted.then_some(output)
    })
    .await
}

/// Follows a page, and returns the number of steps.
pub(super) async fn follow(page: &str) -> usize {
    let (f, home) = (
        Fixture::start(Backend::Redis).await,
        TempDir::new().unwrap(),
    );
    let release = home.path().join("target/release");
    std::fs::create_dir_all(&release).unwrap();
    std::os::unix::fs::symlink(program::FILE, release.join("claimlock")).unwrap();
    let open = |name| Terminal::open(home.path(), name, f.service.grpc);
    let mut terminals = [open("terminal 1").await, open("terminal 2").await];

    let (steps, mut expected, mut actual) = (steps(page), String::new(), String::new());
    for (number, (index, block)) in steps.iter().enumerate() {
        let terminal = &mut terminals[*index];
        if block.language == "sh" {
            terminal.type_lines(&block.text).await;
        } else {
            expected += &block.text;
            let accept = |output: &str, _| is_equivalent(&expected, &format!("{actual}{output}"));
            let output = expect(terminal, block, accept).await;
            actual += &output;
            terminal.consume_output();
        }
        let next = steps[number + 1..].iter().find(|next| next.0 == *index);
        if next.is_none_or(|(_, next)| next.language == "sh") {
            let accept = |output: &str, finished| output.is_empty() && finished;
            expect(terminal, block, accept).await;
            terminal.consume_end_marker();
        }
    }
    steps.len()
}

#[tokio::test]
async fn tutorial() {
    let steps = follow(&page("getting-started/first-five-minutes.md")).await;
    assert!(steps >= 20, "only {steps} blocks were found");
}

#[tokio::test]
async fn uncertain_claim_walkthrough() {
    let page = page("concepts/take-over-or-mark-uncertain.md");
    let (page, _) = page.split_once("\n## How an operator resolves\n").unwrap();
    let (_, section) = page.split_once("## What the next claimant sees").unwrap();
    let install = "```sh\nexport PATH=\"$PWD/target/release:$PATH\"\n```\n";
    assert_eq!(follow(&format!("{install}{section}")).await, 3);
}

#[test]
fn only_fencing_tokens_may_differ() {
    let page = "a 1796067124874447\nb 1796067124874448\n42\n";
    for (output, is_equal) in [
        ("a 1000000000000001\nb 1000000000000002\n42\n", true),
        ("a 1000000000000002\nb 1000000000000001\n42\n", false),
        ("a 1000000000000001\nb 1000000000000001\n42\n", false),
        ("a 1000000000000001\nb 1000000000000002\n41\n", false),
    ] {
        assert_eq!(is_equivalent(page, output), is_equal, "{output}");
    }
}
