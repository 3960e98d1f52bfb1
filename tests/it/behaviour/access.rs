//! Who gets in, and who does not.

mod command;
mod listing;
mod named;
mod refused;
mod signed;
mod unheard;
mod withdrawn;
