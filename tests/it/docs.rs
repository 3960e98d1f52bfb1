//! Runs the documentation, and compares it with the server.

mod backup;
mod client_readmes;
mod cron;
mod first_five_minutes;
mod links;
mod observability;
mod personal_data;
mod readme;
mod stuck_holder;
