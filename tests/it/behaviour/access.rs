//! Who gets in, and who does not.

mod command;
mod denied;
mod jwt;
mod listing;
mod logging;
mod revocation;
mod secrets;
