//! Joins the files of `lua/` into the scripts that Redis runs. Their text is not changed.
//!
//! Redis runs a script from the top on every command and creates each function again, which costs
//! more than a common call does. So a script first tries its fast path, and builds the general
//! helpers only when a call of the batch needs them.

const PRELUDE: &str = include_str!("../../lua/shared/prelude.lua");
const BASE: &str = include_str!("../../lua/shared/base.lua");
const BATCH: &str = include_str!("../../lua/shared/batch.lua");

/// The files that a group of scripts shares.
pub(crate) struct Family {
    /// Runs once per batch, before both paths.
    header: &'static str,
    record: &'static str,
    helpers: &'static str,
}

pub(crate) const CLAIMS: Family = Family {
    header: "",
    record: include_str!("../../lua/shared/claim_record.lua"),
    helpers: include_str!("../../lua/shared/claim.lua"),
};

pub(crate) const LOCKS: Family = Family {
    header: "",
    record: include_str!("../../lua/shared/lock_record.lua"),
    helpers: concat!(
        include_str!("../../lua/shared/lock.lua"),
        include_str!("../../lua/shared/queue.lua")
    ),
};

pub(crate) const QUORUM: Family = Family {
    header: concat!(
        include_str!("../../lua/shared/member.lua"),
        include_str!("../../lua/shared/quorum_record.lua")
    ),
    record: "",
    helpers: include_str!("../../lua/shared/quorum.lua"),
};

pub(crate) const MEMBER: Family = Family {
    header: include_str!("../../lua/shared/member.lua"),
    record: "",
    helpers: "",
};

impl Family {
    /// Builds a script from its general path and its fast path, which may be empty.
    pub(crate) fn assemble(&self, general: &str, fast: &str) -> String {
        let Self {
            header,
            record,
            helpers,
        } = self;
        let (shebang, general) = split_shebang(general);
        // `record` is inside each function, because capturing its constants is slow.
        let fast = match fast {
            "" => "nil".to_owned(),
            fast => format!("function(...)\n{record}{fast}end"),
        };
        // A Lua function can capture only 60 variables, so the general path declares the record's
        // constants again.
        let constants = Vec::from_iter(record.lines().filter_map(constants)).join(" ");
        format!(
            "{shebang}{PRELUDE}{header}local fast = {fast}
local function prepare()
{record}{BASE}{helpers}
return function(KEYS, ARGV) {constants}
if not begin(KEYS, ARGV) then return {{now, 'late'}} end
{general}
end
end
{BATCH}"
        )
    }
}

/// The line without its comment, if it declares constants.
fn constants(line: &str) -> Option<&str> {
    let is_constant = line.strip_prefix("local ")?.starts_with(char::is_uppercase);
    line.split(" -- ")
        .next()
        .filter(|_| is_constant)
        .map(str::trim_end)
}

/// Redis requires the shebang to be the first line.
fn split_shebang(script: &str) -> (&str, &str) {
    let end = script.find('\n').filter(|_| script.starts_with("#!"));
    script.split_at(end.map_or(0, |end| end + 1))
}
