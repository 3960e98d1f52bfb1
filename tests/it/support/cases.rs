//! Table-driven tests whose rows run, and fail, separately.

/// Makes one test from each row of arguments for an async function.
macro_rules! cases {
    ($test:ident: $($case:ident($($argument:expr),*)),+ $(,)?) => {
        mod $test {
            use super::*;
            $(#[claimlock_test_macros::ignore_by_name]
            #[tokio::test]
            async fn $case() {
                $test($($argument),*).await;
            })+
        }
    };
}

pub(crate) use cases;
