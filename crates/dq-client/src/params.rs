//! Parameters of a statement: tuples, slices, [`params!`](crate::params) and
//! [`named!`](crate::named).

use crate::error::{Error, ErrorKind, Result};
use crate::sql::Script;
use crate::value::{ConversionError, FromValue, Parameter, ToValue, Value, ValueRef};

/// Values for a statement's parameters, either positional or named.
///
/// Implemented for `()`, tuples of up to twelve values, slices, arrays and vectors, and the results of
/// [`params!`](crate::params) and [`named!`](crate::named).
///
/// Positional values are bound to `?1`, `?2` and so on. As in SQLite, named parameters are numbered too, in the order in
/// which they first appear. `$2` is such a name, so the call fails if it would not get the second value. Write `?2`
/// instead.
///
/// If the SQL has several statements, they consume the values from left to right. The number of values must equal the
/// number of parameters, or the call fails without executing anything.
pub trait Params {
    /// Returns the values to bind.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Type`] if a value cannot be sent.
    fn bindings(&self) -> Result<Bindings<'_>>;
}

/// The values of [`Params`].
#[derive(Debug, Clone, PartialEq)]
pub enum Bindings<'a> {
    /// The values of `?1`, `?2` and so on.
    Ordered(Vec<Parameter<'a>>),
    /// Values by name. The `:`, `@` or `$` prefix is optional.
    Named(Vec<(&'a str, Parameter<'a>)>),
}

/// Collects ordered values. An error names the parameter whose value cannot be sent.
fn ordered<'a>(
    values: impl IntoIterator<Item = Result<Parameter<'a>, ConversionError>>,
) -> Result<Bindings<'a>> {
    let values = values.into_iter();
    let mut ordered = Vec::with_capacity(values.size_hint().0);
    for value in values {
        ordered.push(value.map_err(|error| bind_error_at(ordered.len(), &error))?);
    }
    Ok(Bindings::Ordered(ordered))
}

/// Returns ordered values in the protocol's types. An error names the parameter whose value cannot be sent.
pub(crate) fn to_wire<'v>(values: &'v [Parameter<'_>]) -> Result<Vec<ValueRef<'v>>> {
    let mut ordered = Vec::with_capacity(values.len());
    for value in values {
        let value = value.to_wire();
        ordered.push(value.map_err(|error| bind_error_at(ordered.len(), &error))?);
    }
    Ok(ordered)
}

fn bind_error_at(index: usize, error: &ConversionError) -> Error {
    bind_error(&format!("?{}", index + 1), error)
}

/// Creates the error for a parameter whose value cannot be sent.
pub(crate) fn bind_error(name: &str, error: &ConversionError) -> Error {
    Error::new(ErrorKind::Type, format!("parameter {name}: {error}"))
}

/// Copies of a statement's parameter values, which can be sent to another thread.
#[derive(Debug)]
pub struct Owned {
    values: Vec<Value>,
    /// The name of each value. Without names, the values are in binding order.
    names: Vec<String>,
}

impl Owned {
    #[cfg(feature = "tokio")]
    pub(crate) fn values(&self) -> &[Value] {
        &self.values
    }
}

impl Params for Owned {
    fn bindings(&self) -> Result<Bindings<'_>> {
        if self.names.is_empty() {
            return self.values.bindings();
        }
        let pairs = self.names.iter().zip(&self.values);
        let named = pairs.map(|(name, value)| Ok((name.as_str(), value.to_value()?)));
        Ok(Bindings::Named(named.collect::<Result<_>>()?))
    }
}

/// Checks that the values fit the SQL, and copies them.
///
/// # Errors
/// Fails if the values do not match the parameters.
pub fn owned(sql: &str, params: &impl Params) -> Result<Owned> {
    let (script, bindings) = (Script::new(sql), params.bindings()?);
    let (mut values, mut names) = (script.bind(&bindings)?, Vec::new());
    if let (true, Bindings::Named(named)) = (script.needs_names(), &bindings) {
        names = named.iter().map(|(name, _)| (*name).to_owned()).collect();
        let given = named.iter().map(|(_, value)| Ok(value.to_wire()?));
        values = given.collect::<Result<_>>()?;
    }
    let copies = values
        .into_iter()
        .map(|value| Ok(Value::from_value(value)?));
    let values = copies.collect::<Result<_>>()?;
    Ok(Owned { values, names })
}

impl Params for () {
    fn bindings(&self) -> Result<Bindings<'_>> {
        Ok(Bindings::Ordered(Vec::new()))
    }
}

impl<T: ToValue> Params for [T] {
    fn bindings(&self) -> Result<Bindings<'_>> {
        ordered(self.iter().map(ToValue::to_value))
    }
}

impl<T: ToValue, const N: usize> Params for [T; N] {
    fn bindings(&self) -> Result<Bindings<'_>> {
        self.as_slice().bindings()
    }
}

impl<T: ToValue> Params for Vec<T> {
    fn bindings(&self) -> Result<Bindings<'_>> {
        self.as_slice().bindings()
    }
}

impl<P: Params + ?Sized> Params for &P {
    fn bindings(&self) -> Result<Bindings<'_>> {
        (**self).bindings()
    }
}

macro_rules! tuples {
    ($($t:ident)*; $($i:tt)*) => {
        impl<$($t: ToValue),*> Params for ($($t,)*) {
            fn bindings(&self) -> Result<Bindings<'_>> {
                ordered([$(self.$i.to_value()),*])
            }
        }
    };
}

tuples!(A; 0);
tuples!(A B; 0 1);
tuples!(A B C; 0 1 2);
tuples!(A B C D; 0 1 2 3);
tuples!(A B C D E; 0 1 2 3 4);
tuples!(A B C D E F; 0 1 2 3 4 5);
tuples!(A B C D E F G; 0 1 2 3 4 5 6);
tuples!(A B C D E F G H; 0 1 2 3 4 5 6 7);
tuples!(A B C D E F G H I; 0 1 2 3 4 5 6 7 8);
tuples!(A B C D E F G H I J; 0 1 2 3 4 5 6 7 8 9);
tuples!(A B C D E F G H I J K; 0 1 2 3 4 5 6 7 8 9 10);
tuples!(A B C D E F G H I J K L; 0 1 2 3 4 5 6 7 8 9 10 11);

/// Named parameter values. Use [`named!`](crate::named), or construct this directly if the names are only known at run
/// time.
///
/// ```
/// use dq_client::{Named, ToValue};
///
/// let columns: Vec<(&str, &(dyn ToValue + Sync))> = vec![(":id", &7), (":name", &"x")];
/// let params = Named(&columns);
/// ```
#[derive(Clone, Copy)]
pub struct Named<'a>(pub &'a [(&'a str, &'a (dyn ToValue + Sync))]);

impl Params for Named<'_> {
    fn bindings(&self) -> Result<Bindings<'_>> {
        let mut values = Vec::with_capacity(self.0.len());
        for &(name, value) in self.0 {
            // `named!` passes a raw identifier as it is written.
            let name = name.strip_prefix("r#").unwrap_or(name);
            let value = value.to_value().map_err(|error| bind_error(name, &error))?;
            values.push((name, value));
        }
        Ok(Bindings::Named(values))
    }
}

/// Builds positional parameters from any number of values, which may have different types.
///
/// ```no_run
/// use dq_client::{Pool, params};
///
/// # fn example(pool: &Pool) -> dq_client::Result<()> {
/// let name = String::from("x");
/// pool.execute("INSERT INTO t VALUES (?, ?, ?)", params![1, name, None::<f64>])?;
/// # Ok(())
/// # }
/// ```
#[macro_export]
macro_rules! params {
    () => { [] as [&(dyn $crate::ToValue + Sync); 0] };
    ($($value:expr),+ $(,)?) => { [$(&$value as &(dyn $crate::ToValue + Sync)),+] };
}

/// Builds named parameters with struct literal syntax, where `id` is short for `id: id`.
///
/// The value is bound to every `:id`, `@id` or `$id` in the statement. It is an error to pass a name that the statement
/// does not use, or to leave a parameter without a value.
///
/// ```no_run
/// use dq_client::{Pool, named};
///
/// # fn example(pool: &Pool) -> dq_client::Result<()> {
/// let id = 7;
/// let sql = "UPDATE note SET text = :text, edited = :id WHERE id = :id";
/// pool.execute(sql, named! { id, text: "new" })?;
/// # Ok(())
/// # }
/// ```
#[macro_export]
macro_rules! named {
    ($($name:ident $(: $value:expr)?),* $(,)?) => {
        $crate::Named(&[$((stringify!($name), &$crate::named!(@ $name $($value)?))),*])
    };
    (@ $name:ident $value:expr) => { $value };
    (@ $name:ident) => { $name };
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::ValueRef;

    #[test]
    fn positional_forms_bind_identically() {
        let want = [ValueRef::Integer(1), ValueRef::Text(b"two"), ValueRef::Null];
        let want = Bindings::Ordered(want.map(Parameter::Borrowed).to_vec());
        assert_eq!((1, "two", None::<i64>).bindings().unwrap(), want);
        assert_eq!(params![1, "two", None::<i64>].bindings().unwrap(), want);
        let want = Bindings::Ordered(vec![1i64.into(), 2i64.into()]);
        assert_eq!([1, 2].bindings().unwrap(), want);
        assert_eq!(vec![1, 2].bindings().unwrap(), want);
        let want = Bindings::Ordered(Vec::new());
        assert_eq!(().bindings().unwrap(), want);
        assert_eq!(params![].bindings().unwrap(), want);
    }

    #[test]
    fn bind_error_names_the_parameter() {
        let error = (1, u64::MAX).bindings().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Type);
        let message = "parameter ?2: 18446744073709551615 is above i64::MAX";
        assert_eq!(error.message(), message);
        let large = u64::MAX;
        let error = named! { id: 1, large }.bindings().unwrap_err();
        assert!(error.message().starts_with("parameter large: "), "{error}");
    }
}
