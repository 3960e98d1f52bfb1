//! The parameters of a queued request.

use super::statement::Parameter;
use bytes::BytesMut;
use std::error::Error;
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};

pub(super) fn as_parameters<'a>(parameters: &'a [(Raw<'a>, Type)]) -> Vec<Parameter<'a>> {
    let as_parameters =
        |(value, of): &'a (Raw<'a>, Type)| (value as &(dyn ToSql + Sync), of.clone());
    parameters.iter().map(as_parameters).collect()
}

/// Parameters in wire format, owned so that they can outlive the caller.
#[derive(Debug)]
pub(super) struct Encoded {
    pub(super) bytes: BytesMut,
    /// The end offset, null flag and type of each parameter.
    parameters: Vec<(usize, bool, Type)>,
}

/// Indexes of the tenant, scope and key parameters.
const CLAIM_ID_POSITIONS: [usize; 3] = [3, 4, 5];

impl Encoded {
    pub(super) fn of(parameters: &[Parameter<'_>]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        let mut bytes = BytesMut::with_capacity(512);
        let mut encoded = Vec::with_capacity(parameters.len());
        for (value, of) in parameters {
            let is_null = matches!(value.to_sql_checked(of, &mut bytes)?, IsNull::Yes);
            encoded.push((bytes.len(), is_null, of.clone()));
        }
        Ok(Self {
            bytes,
            parameters: encoded,
        })
    }

    pub(super) fn parameters(&self) -> Vec<(Raw<'_>, Type)> {
        let typed = |index| (self.get(index), self.parameters[index].2.clone());
        (0..self.parameters.len()).map(typed).collect()
    }

    pub(super) fn get(&self, index: usize) -> Raw<'_> {
        let start = index.checked_sub(1).map_or(0, |at| self.parameters[at].0);
        let (end, is_null, _) = self.parameters[index];
        Raw((!is_null).then(|| &self.bytes[start..end]))
    }

    pub(super) fn last(&self) -> Raw<'_> {
        self.get(self.parameters.len() - 1)
    }

    pub(super) fn claim_id(&self) -> [&[u8]; 3] {
        CLAIM_ID_POSITIONS.map(|at| &self.bytes[self.parameters[at - 1].0..self.parameters[at].0])
    }
}

/// An already encoded parameter.
#[derive(Debug)]
pub(super) struct Raw<'a>(pub(super) Option<&'a [u8]>);

impl ToSql for Raw<'_> {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        let Some(bytes) = self.0 else {
            return Ok(IsNull::Yes);
        };
        out.extend_from_slice(bytes);
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}
