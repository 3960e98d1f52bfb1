//! Packs the arguments of a script call into a single Redis argument.

use redis::{RedisWrite, ToRedisArgs};
use std::io;

/// Large enough for most calls.
const INITIAL_CAPACITY: usize = 512;

/// Concatenated MessagePack values.
#[derive(Debug)]
pub(super) struct Arguments(Vec<u8>);

impl Arguments {
    pub(super) fn new() -> Self {
        Self(Vec::with_capacity(INITIAL_CAPACITY))
    }

    /// Appends a value. A slice adds one argument per element, as in a Redis command.
    pub(super) fn arg(&mut self, argument: impl ToRedisArgs) -> &mut Self {
        argument.write_redis_args(self);
        self
    }

    /// Appends a MessagePack integer, which a script need not parse. It is not equal to its text.
    pub(super) fn number(&mut self, number: impl TryInto<i64>) -> &mut Self {
        let number = number.try_into().unwrap_or(i64::MAX);
        rmp::encode::write_sint(&mut self.0, number).expect("writing to a Vec cannot fail");
        self
    }

    pub(super) fn extend(&mut self, more: &Self) {
        self.0.extend_from_slice(&more.0);
    }

    pub(super) fn packed(&self) -> &[u8] {
        &self.0
    }
}

impl RedisWrite for Arguments {
    fn write_arg(&mut self, argument: &[u8]) {
        rmp::encode::write_str_len(&mut self.0, length(argument.len()))
            .expect("writing to a Vec cannot fail");
        self.0.extend_from_slice(argument);
    }

    fn writer_for_next_arg(&mut self) -> impl io::Write + '_ {
        ArgWriter {
            arguments: self,
            bytes: Vec::new(),
        }
    }
}

fn length(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("the message size limit is below 4 GiB")
}

/// Buffers an argument and appends it on drop.
struct ArgWriter<'a> {
    arguments: &'a mut Arguments,
    bytes: Vec<u8>,
}

impl io::Write for ArgWriter<'_> {
    fn write(&mut self, part: &[u8]) -> io::Result<usize> {
        self.bytes.write(part)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for ArgWriter<'_> {
    fn drop(&mut self) {
        self.arguments.write_arg(&self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write as _;

    #[test]
    fn arguments_are_strings_however_they_are_written() {
        let mut arguments = Arguments::new();
        arguments.arg("a").arg(-12).arg(&["", "b"]);
        arguments
            .writer_for_next_arg()
            .write_all(b"c")
            .expect("write succeeds");
        let expected = b"\xa1a\xa3-12\xa0\xa1b\xa1c";
        assert_eq!(arguments.packed(), expected);
    }

    #[test]
    fn long_argument_has_a_length_prefix() {
        for (length, marker) in [(31, 0xbf), (32, 0xd9), (256, 0xda), (65_536, 0xdb)] {
            let mut arguments = Arguments::new();
            arguments.arg("x".repeat(length));
            assert_eq!(arguments.packed()[0], marker, "{length}");
            assert!(arguments.packed().ends_with(b"xx"));
        }
    }
}
