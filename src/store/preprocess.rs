//! Build-time preprocessing of the Lua scripts, run by build.rs: optimization and batch wrapping.
//!
//! Redis runs a script from the top on every call, recreating each closure and rebinding its
//! upvalues. Unoptimized, that takes over a third of a claim's time. The optimizer inlines
//! constants, removes unused functions and defines the others just before their first use, so an
//! early return skips them.
//!
//! Line numbers are preserved for Redis error messages; a moved function takes the line of the
//! statement that needs it. This is not a full Lua parser: shared constants and functions must be
//! unindented, as they are in lua/.

use std::collections::{HashMap, HashSet};
use std::mem::take;
use std::ops::Range;

/// Appended to every script.
const BATCH_DRIVER: &str = include_str!("../../lua/shared/bunch.lua");

/// Wraps a script so that it runs a batch of independent calls. See `lua/shared/bunch.lua`.
pub fn wrap_for_batching(script: &str) -> String {
    let (shebang, transition) = match script.split_once('\n') {
        Some((first, rest)) if first.starts_with("#!") => ([first, "\n"].concat(), rest),
        _ => (String::new(), script),
    };
    let begin = "local function transition(KEYS, ARGV) ";
    [
        &shebang,
        begin,
        transition,
        "\nend\n",
        &optimize_script(BATCH_DRIVER),
    ]
    .concat()
}

/// Returns an equivalent, faster script.
pub fn optimize_script(text: &str) -> String {
    let mut constants = HashMap::new();
    let mut lines: Vec<String> = Vec::new();
    for line in text.lines() {
        let line: String = tokens(line).filter(|token| !is_comment(token)).collect();
        match constants_in(line.trim_end()) {
            Some(found) => {
                constants.extend(found);
                lines.push(String::new());
            }
            None => lines.push(line.trim_end().to_owned()),
        }
    }
    for line in &mut lines {
        *line = tokens(line)
            .map(|token| constants.get(token).map_or(token, String::as_str))
            .collect();
    }
    remove_unused_functions(&mut lines);
    defer_definitions(&mut lines);
    lines.join("\n")
}

/// Parses `local A, B = 1, 'b'`. Returns `None` for other lines and for non-literal values.
fn constants_in(line: &str) -> Option<Vec<(String, String)>> {
    let (names, values) = line.strip_prefix("local ")?.split_once(" = ")?;
    let names: Vec<&str> = names.split(", ").collect();
    let values: Vec<&str> = values.split(", ").collect();
    let is_constant = |name: &&str| {
        name.chars()
            .all(|letter| letter.is_ascii_uppercase() || letter.is_ascii_digit() || letter == '_')
    };
    let is_value = |value: &&str| {
        value.parse::<f64>().is_ok() || (value.starts_with('\'') && tokens(value).count() == 1)
    };
    let fits =
        names.len() == values.len() && names.iter().all(is_constant) && values.iter().all(is_value);
    let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    fits.then(|| names.into_iter().zip(values).map(owned).collect())
}

/// Blanks out functions that are unreachable from top-level code.
fn remove_unused_functions(lines: &mut [String]) {
    let functions = functions(lines);
    let names = functions.iter().map(|function| function.name.as_str());
    let by_name: HashMap<&str, usize> = names.zip(0..).collect();
    let mut used: HashSet<usize> = HashSet::new();
    let mut to_read: Vec<&str> = Vec::new();
    let mut next = 0;
    for function in &functions {
        to_read.extend(lines[next..function.start].iter().map(String::as_str));
        next = function.end;
    }
    to_read.extend(lines[next..].iter().map(String::as_str));
    while let Some(line) = to_read.pop() {
        for token in tokens(line) {
            let called = by_name.get(token);
            if let Some(called) = called.filter(|called| used.insert(**called)) {
                let function = &functions[*called];
                to_read.extend(
                    lines[function.start..function.end]
                        .iter()
                        .map(String::as_str),
                );
            }
        }
    }
    let unused: Vec<_> = (0..functions.len())
        .filter(|function| !used.contains(function))
        .flat_map(|function| functions[function].start..functions[function].end)
        .collect();
    for line in unused {
        lines[line].clear();
    }
}

/// Moves each function onto the line of the first statement that needs it.
fn defer_definitions(lines: &mut [String]) {
    let functions = functions(lines);
    let symbols: Vec<Symbols> = functions
        .iter()
        .map(|function| Symbols::of(&lines[function.start..function.end]))
        .collect();
    let mut waiting: Vec<(&Function, &Symbols)> = Vec::new();
    let mut next = 0;
    while next < lines.len() {
        let function = functions.iter().zip(&symbols);
        if let Some(function) = function
            .into_iter()
            .find(|(function, _)| function.start == next)
        {
            waiting.push(function);
            next = function.0.end;
            continue;
        }
        let rest = lines[next + 1..].iter();
        let length = 1 + rest.take_while(|line| !begins_statement(line)).count();
        let needed = needed(lines, next..next + length, &waiting);
        let (now, later) = waiting
            .into_iter()
            .partition(|(function, _)| needed.contains(&function.start));
        waiting = later;
        let now: Vec<(&Function, &Symbols)> = now;
        let mut words: Vec<String> = now
            .into_iter()
            .flat_map(|(function, _)| function.start..function.end)
            .map(|line| take(&mut lines[line]).trim_start().to_owned())
            .collect();
        words.push(take(&mut lines[next]));
        lines[next] = words.join(" ");
        next += length;
    }
}

/// Returns the start lines of the functions that must precede a statement: those it calls, directly
/// or indirectly, and those with a free variable that it shadows.
fn needed(
    lines: &[String],
    statement: Range<usize>,
    waiting: &[(&Function, &Symbols)],
) -> HashSet<usize> {
    let declared: Vec<&str> = match lines[statement.start].strip_prefix("local ") {
        Some(rest) => tokens(rest)
            .take_while(|token| *token != "=")
            .filter(|token| token.starts_with(is_word_char))
            .collect(),
        None => Vec::new(),
    };
    let mut words: HashSet<&str> = lines[statement]
        .iter()
        .flat_map(|line| tokens(line))
        .collect();
    let mut needed = HashSet::new();
    // Callees are defined before their callers, so one reverse pass is enough.
    for (function, symbols) in waiting.iter().rev() {
        let is_called = words.contains(function.name.as_str());
        if is_called || declared.iter().any(|name| symbols.free.contains(*name)) {
            words.extend(symbols.words.iter().map(String::as_str));
            needed.insert(function.start);
        }
    }
    needed
}

/// The tokens used in a function.
struct Symbols {
    words: HashSet<String>,
    /// Free variables.
    free: HashSet<String>,
}

impl Symbols {
    fn of(function: &[String]) -> Self {
        let mut words: HashSet<String> = HashSet::new();
        let (mut variables, mut free) = (HashSet::new(), HashSet::new());
        for line in function {
            let mut is_declaring = false;
            let mut before = "";
            for token in tokens(line).filter(|token| *token != " ") {
                match token {
                    "local" | "for" | "function" => is_declaring = true,
                    "=" | "in" | ")" => is_declaring = false,
                    _ => {}
                }
                words.insert(token.to_owned());
                // The first occurrence determines whether a variable is free.
                let is_first = before != "." && variables.insert(token.to_owned());
                if is_first && !is_declaring {
                    free.insert(token.to_owned());
                }
                before = token;
            }
        }
        Self { words, free }
    }
}

fn begins_statement(line: &str) -> bool {
    const CONTINUATIONS: [&str; 6] = ["end", "else", "elseif", "until", "}", ")"];
    tokens(line)
        .next()
        .is_some_and(|first| first != " " && !CONTINUATIONS.contains(&first))
}

struct Function {
    name: String,
    start: usize,
    /// Exclusive.
    end: usize,
}

/// Finds the top-level functions, whose first and last lines are unindented.
fn functions(lines: &[String]) -> Vec<Function> {
    let mut functions = Vec::new();
    for (start, line) in lines.iter().enumerate() {
        let Some((name, _)) = line
            .strip_prefix("local function ")
            .and_then(|rest| rest.split_once('('))
        else {
            continue;
        };
        let length = match line.ends_with(" end") {
            true => 0,
            false => lines[start..]
                .iter()
                .position(|line| line == "end")
                .expect("a top-level function has an unindented `end`"),
        };
        functions.push(Function {
            name: name.to_owned(),
            start,
            end: start + length + 1,
        });
    }
    functions
}

fn is_comment(token: &str) -> bool {
    token.starts_with("--")
}

/// Splits a line into words, numbers, strings, comments and single characters.
fn tokens(mut line: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let first = line.chars().next()?;
        let length = if is_comment(line) {
            line.len()
        } else if first == '\'' || first == '"' {
            let mut is_escaped = true;
            line.find(|letter| {
                let ends = letter == first && !is_escaped;
                is_escaped = letter == '\\' && !is_escaped;
                ends
            })
            .map_or(line.len(), |end| end + 1)
        } else if is_word_char(first) {
            line.find(|letter| !is_word_char(letter))
                .unwrap_or(line.len())
        } else {
            first.len_utf8()
        };
        let (token, rest) = line.split_at(length);
        line = rest;
        Some(token)
    })
}

fn is_word_char(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constants_give_way_to_their_values_but_not_in_strings_or_longer_names() {
        let text =
            "local A, B_2 = 1, 'x -- y'  -- both\nlocal r = {A, 'A', A_1, r.a, \"B_2\", B_2} -- A";
        let optimized = "\nlocal r = {1, 'A', A_1, r.a, \"B_2\", 'x -- y'}";
        assert_eq!(optimize_script(text), optimized);
    }

    #[test]
    fn what_has_to_be_computed_stays() {
        let text = "local NOW = now()\nlocal a = 1\nlocal DAY = 24 * HOUR\nreturn DAY, NOW, a";
        assert_eq!(optimize_script(text), text);
    }

    const FUNCTIONS: &str = "local function one(a) return a end\n\
                             local function two(a)\n  if a then return one(a) end\nend\n\
                             local b = 2\n\
                             local function three()\n  return two(b)\nend\n\
                             if b then\n  return\nend\n";

    #[test]
    fn functions_that_nobody_calls_are_left_out_and_lines_keep_their_numbers() {
        let optimized = optimize_script(&[FUNCTIONS, "return one(1)"].concat());
        let expected = "\n\n\n\nlocal b = 2\n\n\n\nif b then\n  return\nend\n\
                        local function one(a) return a end return one(1)";
        assert_eq!(optimized, expected);
    }

    #[test]
    fn a_function_is_made_for_the_first_statement_that_needs_it_behind_what_it_calls() {
        let optimized =
            optimize_script(&[FUNCTIONS, "local c = {\n  three(),\n}\nreturn one(c)"].concat());
        let expected = "\n\n\n\nlocal b = 2\n\n\n\nif b then\n  return\nend\n\
                        local function one(a) return a end \
                        local function two(a) if a then return one(a) end end \
                        local function three() return two(b) end \
                        local c = {\n  three(),\n}\nreturn one(c)";
        assert_eq!(optimized, expected);
    }

    #[test]
    fn no_function_gets_another_variable_of_the_same_name() {
        let get = "local function get(own) return own.a, b end";
        let text = |variable| format!("local b = 2\n{get}\nlocal {variable} = 1\nreturn get()");
        for other in ["a", "own", "get_b"] {
            let late = format!("local b = 2\n\nlocal {other} = 1\n{get} return get()");
            assert_eq!(optimize_script(&text(other)), late);
        }
        let early = format!("local b = 2\n\n{get} local c, b = 1\nreturn get()");
        assert_eq!(optimize_script(&text("c, b")), early);
    }

    #[test]
    fn an_escaped_quote_ends_no_string() {
        let line = r"return 'it\'s -- A' -- so";
        assert_eq!(optimize_script(line), r"return 'it\'s -- A'");
    }
}
