//! The examples of `clients/rust/docs/steps.md`.

#[path = "recipes/bank.rs"]
pub mod bank;
#[path = "recipes/bb8.rs"]
pub mod bb8;
#[path = "recipes/resumer.rs"]
pub mod resumer;
#[path = "recipes/sqlx.rs"]
pub mod shop;

#[test]
fn page_shows_the_tested_code() {
    let page = include_str!("../../../rust/docs/steps.md");
    for recipe in [
        include_str!("recipes/bank.rs"),
        include_str!("recipes/bb8.rs"),
        include_str!("recipes/resumer.rs"),
        include_str!("recipes/sqlx.rs"),
    ] {
        assert!(page.contains(recipe), "the page lacks:\n{recipe}");
    }
}
