//! Typed JSON columns.

use std::ops::{Deref, DerefMut};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{ConversionError, FromValue, Parameter, ToValue, ValueRef};

/// A value that is stored as JSON text. For a column that may be NULL, use `Option<Json<T>>`.
///
/// Requires the `serde_json` feature.
///
/// To `serde` it looks like a plain `T`, so the same struct can be a row and the body of an HTTP request.
///
/// ```
/// use dq_client::Json;
///
/// # fn example(pool: &dq_client::Pool) -> dq_client::Result<()> {
/// pool.execute("UPDATE note SET tags = ? WHERE id = 7", (Json(["home", "urgent"]),))?;
/// let tags: Json<Vec<String>> = pool.query_one("SELECT tags FROM note WHERE id = 7", ())?;
/// assert_eq!(tags[0], "home");
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Json<T>(pub T);

impl<T: Serialize> ToValue for Json<T> {
    fn to_value(&self) -> Result<Parameter<'_>, ConversionError> {
        let text = serde_json::to_string(&self.0);
        text.map(Parameter::from).map_err(invalid)
    }
}

/// Converts JSON text, or a number: a column with numeric affinity stores JSON numbers as such.
impl<T: DeserializeOwned> FromValue for Json<T> {
    fn from_value(value: ValueRef<'_>) -> Result<Json<T>, ConversionError> {
        let parsed = match value {
            ValueRef::Text(text) | ValueRef::Iso8601(text) => serde_json::from_slice(text),
            ValueRef::Integer(n) => serde_json::from_value(n.into()),
            ValueRef::Float(x) => serde_json::from_value(x.into()),
            _ => return Err(ConversionError::mismatch(value, "JSON")),
        };
        parsed.map(Json).map_err(invalid)
    }
}

impl<T> From<T> for Json<T> {
    fn from(value: T) -> Json<T> {
        Json(value)
    }
}

impl<T> Deref for Json<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for Json<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T: Serialize> Serialize for Json<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Json<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Json<T>, D::Error> {
        T::deserialize(deserializer).map(Json)
    }
}

fn invalid(error: serde_json::Error) -> ConversionError {
    ConversionError::new(error.to_string())
}
