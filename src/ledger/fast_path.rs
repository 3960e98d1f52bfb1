//! Runs a batch of claims and completions as one statement. The functions are in
//! `migrations/V10__fast_paths.sql`. A user who may not execute them takes the general path.

use super::encoded::{Encoded, Raw};
use super::pool::Checkout;
use super::replication::select;
use super::statement::Parameter;
use tokio_postgres::types::{FromSql, ToSql, Type};
use tokio_postgres::{Error, Row};

/// Returns the columns of the general functions, and the request's index. `unnest` unpacks a reply
/// once, whereas `(told).*` would do so for every column.
const TEXT: &str = select!(
    "reply.*, request - 1 AS index",
    "(SELECT request, told FROM claimlock.claim_batch(\
       $1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17) \
     UNION ALL SELECT request + cardinality($1), told FROM claimlock.complete_batch(\
       $18, $19, $20, $21, $22, $23, $24, $25, $26, $27, $28, $29, $30, $31, $32, $33, $34, $35)) batch, \
     unnest(ARRAY[told]) reply",
    "ALL($36)"
);

/// The index of a general function's parameter, and the array type that collects its values.
enum Column {
    Scalar(usize, Type),
    List(usize, Type),
}
use Column::{List, Scalar};

#[rustfmt::skip]
static CLAIM: [Column; 16] = [
    Scalar(0, Type::INT8_ARRAY), Scalar(1, Type::INT8_ARRAY), Scalar(2, Type::INT8_ARRAY),
    Scalar(3, Type::TEXT_ARRAY), Scalar(4, Type::TEXT_ARRAY), Scalar(5, Type::TEXT_ARRAY),
    Scalar(6, Type::TEXT_ARRAY), Scalar(7, Type::BYTEA_ARRAY), List(8, Type::BYTEA_ARRAY),
    Scalar(9, Type::TEXT_ARRAY), Scalar(10, Type::TEXT_ARRAY), Scalar(11, Type::INT8_ARRAY),
    Scalar(12, Type::INT8_ARRAY), Scalar(13, Type::INT2_ARRAY), Scalar(14, Type::INT8_ARRAY),
    Scalar(15, Type::BYTEA_ARRAY),
];
#[rustfmt::skip]
static COMPLETE: [Column; 15] = [
    Scalar(0, Type::INT8_ARRAY), Scalar(3, Type::TEXT_ARRAY), Scalar(4, Type::TEXT_ARRAY),
    Scalar(5, Type::TEXT_ARRAY), Scalar(6, Type::TEXT_ARRAY), List(7, Type::BYTEA_ARRAY),
    Scalar(8, Type::BOOL_ARRAY), Scalar(9, Type::INT4_ARRAY), List(10, Type::TEXT_ARRAY),
    List(11, Type::BYTEA_ARRAY), Scalar(12, Type::BYTEA_ARRAY), Scalar(13, Type::INT8_ARRAY),
    Scalar(14, Type::BOOL_ARRAY), Scalar(15, Type::INT8_ARRAY), Scalar(16, Type::INT8_ARRAY),
];

/// Returns the reply to each claim and then to each completion, or `None` if it was declined.
pub(super) async fn run(
    checkout: &Checkout,
    claims: &[&Encoded],
    completions: &[&Encoded],
) -> Result<Vec<Option<Row>>, Error> {
    let mut arrays: Vec<(Box<dyn ToSql + Send + Sync>, Type)> = Vec::new();
    for (columns, requests) in [(&CLAIM[..], claims), (&COMPLETE[..], completions)] {
        for column @ (Scalar(index, of) | List(index, of)) in columns {
            let values = requests.iter().map(|request| request.get(*index));
            if matches!(column, Scalar(..)) {
                arrays.push((Box::new(Vec::from_iter(values)), of.clone()));
                continue;
            }
            let (mut elements, mut offsets) = (Vec::<Raw<'_>>::new(), vec![0]);
            for list in values {
                let list = Vec::from_sql_nullable(of, list.0).expect("encoded as an array");
                elements.extend(list.into_iter().map(Raw));
                offsets.push(i32::try_from(elements.len()).expect("batched requests are small"));
            }
            arrays.push((Box::new(elements), of.clone()));
            arrays.push((Box::new(offsets), Type::INT4_ARRAY));
        }
    }
    let pins = claims
        .iter()
        .chain(completions)
        .map(|request| request.last());
    arrays.push((Box::new(Vec::from_iter(pins)), Type::INT8_ARRAY));
    let parameters = arrays.iter().map(|(array, of)| (&**array as _, of.clone()));
    let parameters: Vec<Parameter<'_>> = parameters.collect();
    let mut replies = vec![None; claims.len() + completions.len()];
    let prepared = Some(&checkout.fast_path);
    for row in checkout.run_cached(prepared, TEXT, &parameters).await? {
        let index: i32 = row.try_get("index")?;
        replies[usize::try_from(index).expect("requests are numbered from 1")] = Some(row);
    }
    Ok(replies)
}
