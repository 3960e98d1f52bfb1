//! The psql script that prepares a database for a new deployment.

pub(crate) const FILE_NAME: &str = "database.sql";

/// `variables` are the names and values of the psql variables that `setup.psql` reads.
pub(crate) fn script(variables: &[(String, String)]) -> String {
    let lines = variables.iter().map(|(name, value)| {
        let value = value
            .replace('\\', r"\\")
            .replace('\'', "''")
            .replace('\n', r"\n");
        format!("\\set {name} '{value}'\n")
    });
    include_str!("setup.psql")
        .replace("-- SCHEMA\n", &super::schema::script())
        .replacen("-- VARIABLES\n", &String::from_iter(lines), 1)
}
