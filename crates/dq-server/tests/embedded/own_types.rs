//! A program's own types as parameters and rows.

use dq_client::{
    Bindings, ConversionError, ErrorKind, FromRow, FromValue, Parameter, Params, Result, Row,
    ToValue, ValueRef,
};
use dq_server::Node;

#[derive(Debug, PartialEq)]
struct Celsius(f64);

impl ToValue for Celsius {
    fn to_value(&self) -> Result<Parameter<'_>, ConversionError> {
        Ok(ValueRef::Float(self.0).into())
    }
}

impl FromValue for Celsius {
    fn from_value(value: ValueRef<'_>) -> Result<Self, ConversionError> {
        match value {
            ValueRef::Float(degrees) => Ok(Celsius(degrees)),
            _ => Err(ConversionError::new("not a temperature")),
        }
    }
}

#[derive(Debug, PartialEq)]
struct Measured {
    place: Option<String>,
    value: Celsius,
}

impl FromRow for Measured {
    fn from_row(row: &Row<'_>) -> Result<Self> {
        let (place, value) = (row.get("place")?, row.get(1)?);
        Ok(Measured { place, value })
    }
}

impl Params for Measured {
    fn bindings(&self) -> Result<Bindings<'_>> {
        let values = vec![self.place.to_value()?, self.value.to_value()?];
        Ok(Bindings::Ordered(values))
    }
}

#[test]
fn own_types_are_stored_and_read_back() {
    let node = Node::temporary().unwrap();
    let (pool, reader) = (node.pool("weather"), node.reader("weather").unwrap());
    pool.execute("CREATE TABLE measured (place TEXT, value REAL)", ())
        .unwrap();
    let measured = Measured {
        place: Some("Bern".to_owned()),
        value: Celsius(3.5),
    };
    pool.execute("INSERT INTO measured VALUES (?, ?)", &measured)
        .unwrap();
    let all = "SELECT * FROM measured";
    assert_eq!(pool.query_one::<Measured>(all, ()).unwrap(), measured);
    assert_eq!(reader.query_one::<Measured>(all, ()).unwrap(), measured);

    let error = pool.query_one::<Celsius>("SELECT 'warm'", ()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Type);
    assert!(error.message().contains("not a temperature"), "{error}");
}
