"""Steps, which are recorded in the application's database."""
