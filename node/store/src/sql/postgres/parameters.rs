//! The parameters of a statement, borrowed or encoded for sending later.

use std::error::Error;

use tokio_postgres::types::private::BytesMut;
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};

use crate::StoreError;
use crate::sql::failure::SqlFailure;

pub type Parameter<'a> = &'a (dyn ToSql + Sync);

/// A parameter in PostgreSQL's binary format. `None` stands for NULL.
#[derive(Debug)]
pub(super) struct EncodedParameter(Option<BytesMut>);

impl EncodedParameter {
    pub fn encode_all(
        parameters: &[Parameter<'_>],
        types: &[Type],
    ) -> Result<Vec<Self>, SqlFailure> {
        let invalid = |problem: String| SqlFailure::from(StoreError::Unavailable(problem));
        if parameters.len() != types.len() {
            return Err(invalid(format!(
                "expected {} parameters but got {}",
                types.len(),
                parameters.len()
            )));
        }

        let encode = |(parameter, kind): (&Parameter<'_>, &Type)| {
            let mut bytes = BytesMut::new();
            match parameter.to_sql_checked(kind, &mut bytes) {
                Ok(IsNull::No) => Ok(Self(Some(bytes))),
                Ok(IsNull::Yes) => Ok(Self(None)),
                Err(error) => Err(invalid(error.to_string())),
            }
        };
        parameters.iter().zip(types).map(encode).collect()
    }
}

impl ToSql for EncodedParameter {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        let Some(bytes) = &self.0 else {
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
