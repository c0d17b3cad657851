//! Reads the rows of a query result column by column, in the same way for both databases.

use muster_protocol::agents::account::SecretHash;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::signing::PublicKey;
use muster_protocol::signing::statement::Digest;
use rusqlite::types::ValueRef;
use serde::de::DeserializeOwned;
use smol_str::SmolStr;
use tokio_postgres::types::{FromSql, Type};

use super::{SqlFailure, Value};
use crate::StoreError;
use crate::damage::{Damage, is_json};

/// A result row, with the index of the next column to read.
pub enum Row<'r> {
    Sqlite {
        row: &'r rusqlite::Row<'r>,
        next: usize,
    },
    Postgres {
        row: &'r tokio_postgres::Row,
        next: usize,
    },
}

/// A column value.
#[derive(Clone, Copy, Debug)]
pub enum Cell<'r> {
    Null,
    /// An integer, or a boolean as 1 or 0.
    Int(i64),
    Real(f64),
    Text(&'r str),
    /// Binary data, or an id.
    Bytes(&'r [u8]),
}

impl<'r> Cell<'r> {
    #[must_use]
    pub fn to_value(self) -> Value<'static> {
        match self {
            Self::Null => Value::Null,
            Self::Int(number) => number.into(),
            Self::Real(number) => number.into(),
            Self::Text(text) => text.to_owned().into(),
            Self::Bytes(bytes) => bytes.to_vec().into(),
        }
    }

    /// The bytes of a text or a blob.
    #[must_use]
    pub const fn bytes(self) -> &'r [u8] {
        match self {
            Self::Text(text) => text.as_bytes(),
            Self::Bytes(bytes) => bytes,
            _ => &[],
        }
    }

    /// Deserializes the cell as JSON. If the cell is not valid JSON, this reports `damage` and
    /// returns `None`. Valid JSON with an unexpected structure does not count as damage, because a
    /// newer node may have written it. In that case, this returns an error.
    pub(crate) fn document_or_report<T: DeserializeOwned>(
        self,
        damage: Damage,
    ) -> Result<Option<T>, SqlFailure> {
        match serde_json::from_slice(self.bytes()) {
            Ok(document) => Ok(Some(document)),
            Err(_) if is_json(self.bytes()) => Err(damaged_row_error()),
            Err(_) => {
                damage.report();
                Ok(None)
            }
        }
    }

    /// Returns the cell as raw JSON, or `None` for NULL. If the cell is not valid JSON, this
    /// reports `damage` and returns `substitute`.
    pub(crate) fn json_or(self, substitute: &'static str, damage: Damage) -> Option<Json> {
        if matches!(self, Self::Null) || is_json(self.bytes()) {
            return Json::from_cell(self);
        }
        damage.report();
        Some(Json::from_trusted_bytes(substitute.into()))
    }

    /// Converts the cell to `T`. Fails on a type mismatch.
    pub fn get<T: FromCell<'r>>(self) -> Result<T, SqlFailure> {
        T::from_cell(self).ok_or_else(damaged_row_error)
    }
}

type BoxedError = Box<dyn std::error::Error + Sync + Send>;

impl<'r> FromSql<'r> for Cell<'r> {
    fn from_sql(kind: &Type, raw: &'r [u8]) -> Result<Self, BoxedError> {
        Ok(match *kind {
            Type::BOOL => Self::Int(bool::from_sql(kind, raw)?.into()),
            Type::INT2 => Self::Int(i16::from_sql(kind, raw)?.into()),
            Type::INT4 => Self::Int(i32::from_sql(kind, raw)?.into()),
            Type::INT8 => Self::Int(i64::from_sql(kind, raw)?),
            Type::FLOAT8 => Self::Real(f64::from_sql(kind, raw)?),
            Type::BYTEA | Type::UUID => Self::Bytes(raw),
            _ => Self::Text(<&str>::from_sql(kind, raw)?),
        })
    }

    fn from_sql_null(_: &Type) -> Result<Self, BoxedError> {
        Ok(Self::Null)
    }

    fn accepts(kind: &Type) -> bool {
        [
            Type::BOOL,
            Type::INT2,
            Type::INT4,
            Type::INT8,
            Type::FLOAT8,
            Type::BYTEA,
            Type::UUID,
        ]
        .contains(kind)
            || <&str as FromSql<'_>>::accepts(kind)
    }
}

/// Reports a damaged row, and returns the error for it. This is for rows that cannot be decoded and
/// have no fallback value.
#[must_use]
pub fn damaged_row_error() -> SqlFailure {
    Damage::somewhere_in("an unknown table").report();
    StoreError::Unavailable("a database row is damaged, or was written by a newer release".into())
        .into()
}

impl<'r> Row<'r> {
    /// Returns the next column without converting it.
    pub fn cell(&mut self) -> Result<Cell<'r>, SqlFailure> {
        match self {
            Self::Sqlite { row, next } => {
                let cell = row.get_ref(*next).map_err(crate::sql::sqlite::sql_error)?;
                *next += 1;
                Ok(match cell {
                    ValueRef::Null => Cell::Null,
                    ValueRef::Integer(number) => Cell::Int(number),
                    ValueRef::Real(number) => Cell::Real(number),
                    ValueRef::Text(text) => {
                        std::str::from_utf8(text).map_or(Cell::Bytes(text), Cell::Text)
                    }
                    ValueRef::Blob(bytes) => Cell::Bytes(bytes),
                })
            }
            Self::Postgres { row, next } => {
                let cell = row.try_get(*next)?;
                *next += 1;
                Ok(cell)
            }
        }
    }

    /// Reads the next column. Fails on a type mismatch.
    pub fn take<T: FromCell<'r>>(&mut self) -> Result<T, SqlFailure> {
        self.cell()?.get()
    }

    /// Reads the next column as text and parses it, typically into an enum. Fails if `parse`
    /// returns `None`.
    pub fn parse_name<T>(
        &mut self,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<T, SqlFailure> {
        parse(self.take()?).ok_or_else(damaged_row_error)
    }

    /// Deserializes the next column from JSON.
    pub fn document<T: DeserializeOwned>(&mut self) -> Result<T, SqlFailure> {
        serde_json::from_str(self.take()?).map_err(|_| damaged_row_error())
    }
}

/// A type that can be read from a column.
pub trait FromCell<'r>: Sized {
    /// Returns `None` on a type mismatch.
    fn from_cell(cell: Cell<'r>) -> Option<Self>;
}

impl<'r, T: FromCell<'r>> FromCell<'r> for Option<T> {
    fn from_cell(cell: Cell<'r>) -> Option<Self> {
        if matches!(cell, Cell::Null) {
            Some(None)
        } else {
            T::from_cell(cell).map(Some)
        }
    }
}

impl FromCell<'_> for i64 {
    fn from_cell(cell: Cell<'_>) -> Option<Self> {
        if let Cell::Int(number) = cell {
            Some(number)
        } else {
            None
        }
    }
}

macro_rules! impl_column_for_integers {
    ($($number:ty),*) => {
        $(
            impl FromCell<'_> for $number {
                fn from_cell(cell: Cell<'_>) -> Option<Self> {
                    i64::from_cell(cell)?.try_into().ok()
                }
            }
        )*
    };
}
impl_column_for_integers!(u64, usize, u32, u16, i16, u8);

impl FromCell<'_> for bool {
    fn from_cell(cell: Cell<'_>) -> Option<Self> {
        Some(i64::from_cell(cell)? != 0)
    }
}

impl FromCell<'_> for f64 {
    fn from_cell(cell: Cell<'_>) -> Option<Self> {
        match cell {
            Cell::Real(number) => Some(number),
            // The sum of no rows may be an integer zero.
            Cell::Int(0) => Some(0.0),
            _ => None,
        }
    }
}

/// This also reads `bytea`. Text from agents is stored in that type, because PostgreSQL's `text`
/// cannot contain U+0000.
impl<'r> FromCell<'r> for &'r str {
    fn from_cell(cell: Cell<'r>) -> Option<Self> {
        match cell {
            Cell::Text(text) => Some(text),
            Cell::Bytes(bytes) => std::str::from_utf8(bytes).ok(),
            _ => None,
        }
    }
}

impl FromCell<'_> for String {
    fn from_cell(cell: Cell<'_>) -> Option<Self> {
        <&str>::from_cell(cell).map(ToOwned::to_owned)
    }
}

impl FromCell<'_> for SmolStr {
    fn from_cell(cell: Cell<'_>) -> Option<Self> {
        <&str>::from_cell(cell).map(Self::new)
    }
}

impl FromCell<'_> for Json {
    fn from_cell(cell: Cell<'_>) -> Option<Self> {
        let bytes = match cell {
            Cell::Text(text) => text.as_bytes(),
            Cell::Bytes(bytes) => bytes,
            _ => return None,
        };
        Some(Self::from_trusted_bytes(bytes.to_vec().into()))
    }
}

impl<'r> FromCell<'r> for &'r [u8] {
    fn from_cell(cell: Cell<'r>) -> Option<Self> {
        if let Cell::Bytes(bytes) = cell {
            Some(bytes)
        } else {
            None
        }
    }
}

impl FromCell<'_> for Vec<u8> {
    fn from_cell(cell: Cell<'_>) -> Option<Self> {
        <&[u8]>::from_cell(cell).map(<[u8]>::to_vec)
    }
}

impl<const N: usize> FromCell<'_> for [u8; N] {
    fn from_cell(cell: Cell<'_>) -> Option<Self> {
        <&[u8]>::from_cell(cell)?.try_into().ok()
    }
}

impl FromCell<'_> for SecretHash {
    fn from_cell(cell: Cell<'_>) -> Option<Self> {
        <[u8; 32]>::from_cell(cell).map(Self::from_bytes)
    }
}

impl FromCell<'_> for Digest {
    fn from_cell(cell: Cell<'_>) -> Option<Self> {
        <[u8; 32]>::from_cell(cell).map(Self::from_bytes)
    }
}

impl FromCell<'_> for PublicKey {
    fn from_cell(cell: Cell<'_>) -> Option<Self> {
        <[u8; 32]>::from_cell(cell).and_then(Self::from_bytes)
    }
}

impl FromCell<'_> for Timestamp {
    fn from_cell(cell: Cell<'_>) -> Option<Self> {
        i64::from_cell(cell).map(Self::from_unix_ms)
    }
}

impl FromCell<'_> for Amount {
    fn from_cell(cell: Cell<'_>) -> Option<Self> {
        i64::from_cell(cell).and_then(Self::from_micros)
    }
}
