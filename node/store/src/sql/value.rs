//! Typed statement parameters for both databases.

use std::borrow::Cow;
use std::rc::Rc;

use muster_protocol::base::amount::Amount;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::signing::PublicKey;
use rusqlite::types::Assign;
use tokio_postgres::types::private::BytesMut;
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};

/// A statement parameter. For PostgreSQL, the value is converted to the column's type if necessary,
/// for example to a narrower integer or from text to bytes.
#[derive(Clone, Debug)]
pub enum Value<'a> {
    Null,
    Int(i64),
    Real(f64),
    Bool(bool),
    Text(Cow<'a, str>),
    Bytes(Cow<'a, [u8]>),
    Id([u8; 16]),
    /// Ids, for `= ANY(?1)`.
    Ids(Vec<[u8; 16]>),
    /// Integers, for `= ANY(?1)`.
    Ints(Vec<i64>),
    /// Strings, for `= ANY(?1)`.
    Texts(Vec<&'a str>),
    /// All rows of a multi-row statement, and the index of the column to send as an array.
    Column(&'a [Vec<Self>], usize),
}

/// Builds a statement's parameter array.
macro_rules! values {
    ($($value:expr),* $(,)?) => {
        [$($crate::sql::Value::from($value)),*]
    };
}
pub(crate) use values;

impl From<[u8; 16]> for Value<'_> {
    fn from(id: [u8; 16]) -> Self {
        Self::Id(id)
    }
}

macro_rules! impl_value_from_integers {
    ($($number:ty),*) => {
        $(
            impl From<$number> for Value<'_> {
                fn from(number: $number) -> Self {
                    Self::Int(crate::sql::pages::saturating_i64(number))
                }
            }
        )*
    };
}
impl_value_from_integers!(i64, u64, usize, u32, u16, i16, u8);

impl From<bool> for Value<'_> {
    fn from(flag: bool) -> Self {
        Self::Bool(flag)
    }
}

impl From<f64> for Value<'_> {
    fn from(number: f64) -> Self {
        Self::Real(number)
    }
}

impl From<Timestamp> for Value<'_> {
    fn from(at: Timestamp) -> Self {
        Self::Int(at.unix_ms())
    }
}

impl From<Amount> for Value<'_> {
    fn from(amount: Amount) -> Self {
        Self::Int(amount.micros())
    }
}

impl<'a> From<&'a str> for Value<'a> {
    fn from(text: &'a str) -> Self {
        Self::Text(text.into())
    }
}

impl<'a> From<&'a String> for Value<'a> {
    fn from(text: &'a String) -> Self {
        Self::Text(text.as_str().into())
    }
}

impl From<String> for Value<'_> {
    fn from(text: String) -> Self {
        Self::Text(text.into())
    }
}

impl<'a> From<&'a Json> for Value<'a> {
    fn from(json: &'a Json) -> Self {
        Self::Text(json.as_str().into())
    }
}

impl From<Json> for Value<'_> {
    fn from(json: Json) -> Self {
        Self::Text(json.as_str().to_owned().into())
    }
}

impl<'a> From<&'a [u8]> for Value<'a> {
    fn from(bytes: &'a [u8]) -> Self {
        Self::Bytes(bytes.into())
    }
}

impl From<Vec<u8>> for Value<'_> {
    fn from(bytes: Vec<u8>) -> Self {
        Self::Bytes(bytes.into())
    }
}

impl<'a> From<&'a Vec<u8>> for Value<'a> {
    fn from(bytes: &'a Vec<u8>) -> Self {
        Self::Bytes(bytes.as_slice().into())
    }
}

impl<'a, const N: usize> From<&'a [u8; N]> for Value<'a> {
    fn from(bytes: &'a [u8; N]) -> Self {
        Self::Bytes(bytes.as_slice().into())
    }
}

impl<'a> From<&'a PublicKey> for Value<'a> {
    fn from(key: &'a PublicKey) -> Self {
        Self::from(key.as_bytes())
    }
}

impl<'a, T: Into<Value<'a>>> From<Option<T>> for Value<'a> {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

impl Value<'_> {
    pub fn ids<T: Into<Self>>(ids: impl IntoIterator<Item = T>) -> Self {
        let bytes = |id: T| match id.into() {
            Self::Id(bytes) => Some(bytes),
            _ => None,
        };
        Self::Ids(ids.into_iter().filter_map(bytes).collect())
    }
}

impl rusqlite::ToSql for Value<'_> {
    fn to_sql(&self, parameter: Assign<'_>) -> rusqlite::Result<()> {
        use rusqlite::types::Value as Owned;
        let list: Vec<Owned> = match self {
            Self::Null | Self::Column(..) => return parameter.assign_null(),
            Self::Int(number) => return parameter.assign_int(*number),
            Self::Real(number) => return parameter.assign_real(*number),
            Self::Bool(flag) => return parameter.assign_int(i64::from(*flag)),
            Self::Text(text) => return parameter.assign_transient_text(&**text),
            Self::Bytes(bytes) => return parameter.assign_transient_blob(&**bytes),
            Self::Id(id) => return parameter.assign_transient_blob(id),
            Self::Ids(ids) => ids.iter().map(|id| Owned::Blob(id.to_vec())).collect(),
            Self::Ints(numbers) => numbers.iter().copied().map(Owned::Integer).collect(),
            Self::Texts(texts) => texts
                .iter()
                .map(|text| Owned::Text((*text).to_owned()))
                .collect(),
        };
        Rc::new(list).into_sql(parameter)
    }
}

type BoxedError = Box<dyn std::error::Error + Sync + Send>;

/// 16 bytes as a `uuid`.
#[derive(Clone, Copy, Debug)]
struct Uuid([u8; 16]);

impl ToSql for Uuid {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, BoxedError> {
        out.extend_from_slice(&self.0);
        Ok(IsNull::No)
    }

    fn accepts(kind: &Type) -> bool {
        *kind == Type::UUID
    }

    to_sql_checked!();
}

impl ToSql for Value<'_> {
    fn to_sql(&self, kind: &Type, out: &mut BytesMut) -> Result<IsNull, BoxedError> {
        match self {
            Self::Null => Ok(IsNull::Yes),
            Self::Int(number) => match *kind {
                Type::INT2 => i16::try_from(*number)?.to_sql(kind, out),
                Type::INT4 => i32::try_from(*number)?.to_sql(kind, out),
                Type::INT8 => number.to_sql(kind, out),
                _ => Err(format!("cannot write an integer to a column of type {kind}").into()),
            },
            Self::Real(number) => number.to_sql(kind, out),
            Self::Bool(flag) => flag.to_sql(kind, out),
            Self::Text(text) if *kind == Type::BYTEA => text.as_bytes().to_sql(kind, out),
            Self::Text(text) => text.to_sql(kind, out),
            Self::Bytes(bytes) => (&**bytes).to_sql(kind, out),
            Self::Id(id) => Uuid(*id).to_sql(kind, out),
            Self::Ids(ids) => ids
                .iter()
                .copied()
                .map(Uuid)
                .collect::<Vec<_>>()
                .to_sql(kind, out),
            Self::Ints(numbers) => numbers.to_sql(kind, out),
            Self::Texts(texts) => texts.to_sql(kind, out),
            Self::Column(rows, column) => {
                let values: Vec<&Value<'_>> = rows.iter().map(|row| &row[*column]).collect();
                values.to_sql(kind, out)
            }
        }
    }

    /// Accepts every type. A type mismatch is detected later, during encoding or by PostgreSQL.
    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}

/// Converts to tokio-postgres parameters.
pub(super) fn to_postgres_parameters<'a>(values: &'a [Value<'a>]) -> Vec<&'a (dyn ToSql + Sync)> {
    values
        .iter()
        .map(|value| value as &(dyn ToSql + Sync))
        .collect()
}
