//! The SQL functions and tables that the clients use. The server never runs them.
//!
//! `schema/main.sql` is one statement, because some migration tools send a file as a prepared statement, and others run it
//! outside a transaction. Each of its `-- include` lines names a part, which is valid SQL by itself.

macro_rules! parts {
    ($($name:literal,)*) => {
        [$(($name, include_str!(concat!("schema/", $name))),)*]
    };
}

const PARTS: &[(&str, &str)] = &parts![
    "call_once.sql",
    "common.sql",
    "fence.sql",
    "once.sql",
    "operators.sql",
    "restore_settings.sql",
    "resumable_steps.sql",
    "resumables.sql",
    "save_settings.sql",
    "schedule.sql",
    "steps.sql",
    "tables/audit.sql",
    "tables/effects.sql",
    "tables/fences.sql",
    "tables/resumables.sql",
    "triggers.sql",
    "upgrade.sql",
    "views.sql",
];

/// The statement that installs or upgrades the schema.
pub(crate) fn script() -> String {
    let mut script = String::new();
    for line in include_str!("schema/main.sql").split_inclusive('\n') {
        let text = match line.trim().strip_prefix("-- include ") {
            Some(name) => part(name),
            None => line,
        };
        script.push_str(text);
    }
    script
}

fn part(name: &str) -> &'static str {
    let found = PARTS.iter().find(|(known, _)| *known == name);
    found.expect("PARTS lists every included file").1
}

#[cfg(test)]
mod tests {
    #[test]
    fn has_every_part_once() {
        let script = super::script();
        for (name, text) in super::PARTS {
            assert_eq!(script.matches(text).count(), 1, "{name}");
        }
    }
}
