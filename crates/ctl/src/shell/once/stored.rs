//! Encodes a command's result as a stored response. The status is 0, the headers hold the exit code
//! and the length of standard output, and the body is standard output, then standard error.

use std::process::ExitCode;

use claimlock_client::Response;

use super::output::CapturedOutput;
use crate::terminal::output;
use crate::{Error, exit};

const EXIT_CODE: &str = "exit-code";
const STDOUT_BYTES: &str = "stdout-bytes";
const CONTENT_TYPE: &str = "content-type";
const TYPE: &str = "application/vnd.claimlock.command-output";

/// The result of a command.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct StoredResult {
    exit_code: u8,
    /// Standard output and standard error, if they were stored.
    printed: Option<(Vec<u8>, Vec<u8>)>,
}

impl StoredResult {
    pub(super) fn new(exit_code: u8, printed: CapturedOutput, no_output: bool) -> Self {
        let keeps = !no_output && !printed.over_limit;
        Self {
            exit_code,
            printed: keeps.then_some((printed.stdout, printed.stderr)),
        }
    }

    pub(super) fn without_output(&self) -> Self {
        Self {
            exit_code: self.exit_code,
            printed: None,
        }
    }

    pub(super) fn into_response(self) -> Response {
        let response = Response::default()
            .header(CONTENT_TYPE, TYPE)
            .header(EXIT_CODE, self.exit_code.to_string());
        match self.printed {
            Some((mut stdout, mut stderr)) => {
                let mut response = response.header(STDOUT_BYTES, stdout.len().to_string());
                stdout.append(&mut stderr);
                response.body = stdout;
                response
            }
            None => response,
        }
    }

    /// A response from another source, such as an operator, is treated as a success with the body
    /// as standard output.
    pub(super) fn from_response(response: Response) -> Self {
        let number = |name: &str| {
            let header = response.headers.iter().find(|(found, _)| found == name);
            let text = header.and_then(|(_, value)| std::str::from_utf8(value).ok());
            text.and_then(|text| text.parse::<usize>().ok())
        };
        let exit_code = number(EXIT_CODE);
        let stdout_bytes = number(STDOUT_BYTES);
        let mut stdout = response.body;
        let printed = match (exit_code, stdout_bytes) {
            (Some(_), None) => None,
            (None, _) => Some((stdout, Vec::new())),
            (Some(_), Some(length)) => {
                let stderr = stdout.split_off(length.min(stdout.len()));
                Some((stdout, stderr))
            }
        };
        Self {
            exit_code: exit_code.map_or(0, |code| u8::try_from(code).unwrap_or(exit::INTERNAL)),
            printed,
        }
    }

    /// Prints the stored output and returns the stored exit code. Missing output must not pass for
    /// empty output, so it is an error unless the caller wants none.
    pub(super) fn replay(self, no_output: bool) -> Result<ExitCode, Error> {
        use std::io::Write as _;
        match self.printed {
            Some((stdout, stderr)) => {
                output::write(&stdout)?;
                // A failed write to standard error cannot be reported.
                let _ = std::io::stderr().write_all(&stderr);
            }
            None if self.exit_code == 0 && !no_output => {
                return Err(Error::Outcome {
                    code: exit::RESPONSE_GONE,
                    text: "already completed, but the output was not stored; pass --no-output if \
                           only the exit code is needed"
                        .to_owned(),
                });
            }
            None => output::note("already completed; the output was not stored"),
        }
        Ok(ExitCode::from(self.exit_code))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_round_trips() {
        for printed in [
            None,
            Some((Vec::new(), Vec::new())),
            Some((vec![0, 255], b"warning\n".to_vec())),
        ] {
            let stored = || StoredResult {
                exit_code: 3,
                printed: printed.clone(),
            };
            assert_eq!(
                StoredResult::from_response(stored().into_response()),
                stored()
            );
        }
    }

    #[test]
    fn operator_response_is_a_success() {
        let stored = StoredResult::from_response(Response::new(201, b"paid\n".to_vec()));
        assert_eq!(stored.exit_code, 0);
        assert_eq!(stored.printed, Some((b"paid\n".to_vec(), Vec::new())));
    }
    #[test]
    fn inconsistent_headers_keep_the_body() {
        let response = Response::new(0, b"printed".to_vec())
            .header(EXIT_CODE, "3")
            .header(STDOUT_BYTES, "1000");
        let stored = StoredResult::from_response(response);
        assert_eq!(stored.exit_code, 3);
        assert_eq!(stored.printed, Some((b"printed".to_vec(), Vec::new())));
    }
}
