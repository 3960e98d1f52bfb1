//! The file of keys with which responses and checkpoints are sealed.

use std::os::unix::fs::PermissionsExt as _;

use super::environment::Warning;
use super::sources::{Sources, wrong};
use super::{Given, InForce, Origin, SettingsError};
use crate::domain::sealing::Sealer;

const NAME: &str = "sealing-keys-file";
/// That whoever is neither its owner nor of its group may read a file.
const OTHERS_READ: u32 = 0o004;

impl Sources<'_, Given> {
    pub(super) fn sealer(&mut self) -> Result<Sealer, SettingsError> {
        let Some((path, origin)) = self.find(NAME, |g| &g.sealing_keys_file)? else {
            let nothing = "not set, nothing is sealed".to_owned();
            self.note(NAME, Err(nothing), Origin::Default);
            return Ok(Sealer::off());
        };
        let sealer = match std::fs::read_to_string(&path) {
            Ok(text) => Sealer::with_keys(&text).map_err(|problem| format!("{path}: {problem}")),
            Err(error) => Err(format!("cannot read {path}: {error}")),
        };
        let sealer = sealer.map_err(|problem| wrong(NAME, &origin.describe(NAME), &problem))?;
        self.note(NAME, Ok(path), origin);
        Ok(sealer)
    }
}

/// Keys that everybody can read seal nothing.
pub(super) fn warning(in_force: &[InForce]) -> Option<Warning> {
    let file = in_force.iter().find(|setting| setting.name == NAME)?;
    let path = file.value.as_ref().ok()?;
    let mode = std::fs::metadata(path).ok()?.permissions().mode();
    (mode & OTHERS_READ != 0).then(|| Warning {
        about: vec![path.clone()],
        advice: "every user of this machine can read the sealing keys; chmod o-rwx keeps them out",
    })
}
