//! A cache of the values bound to a statement's parameters.
//!
//! If the query plan depends on a parameter, as with `LIMIT ?`, binding it makes SQLite re-prepare the statement even
//! if the value is the same. That costs more than running it. So integers stay bound between runs and are rebound only
//! when they change.

use super::stmt::BindRef;

/// Number of parameters that are tracked. SQLite tracks plan dependencies individually for about as many.
const TRACKED_MAX: usize = 32;

/// The values currently bound to the first parameters.
#[derive(Debug, Default)]
pub(super) struct Bound {
    values: Vec<Value>,
    has_stale: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Value {
    Null,
    Integer(i64),
    /// An integer left over from the last run. It must become NULL before the next run unless it is bound again.
    Stale(i64),
    Other,
}

impl Value {
    fn of(value: &BindRef<'_>) -> Value {
        match value {
            BindRef::Null => Value::Null,
            BindRef::Integer(value) => Value::Integer(*value),
            BindRef::Float(_) | BindRef::Text(_) | BindRef::Blob(_) => Value::Other,
        }
    }
}

impl Bound {
    /// Returns whether the parameter (1-based) already has this value, so that binding can be skipped.
    pub(super) fn has(&mut self, index: usize, value: &BindRef<'_>) -> bool {
        let Some(known) = index.checked_sub(1).and_then(|at| self.values.get_mut(at)) else {
            return false;
        };
        match (*known, Value::of(value)) {
            (Value::Null, Value::Null) => true,
            (Value::Integer(known), Value::Integer(value)) => known == value,
            (Value::Stale(stale), Value::Integer(value)) if stale == value => {
                *known = Value::Integer(value);
                true
            }
            _ => false,
        }
    }

    /// Records that a value has been bound.
    pub(super) fn note(&mut self, index: usize, value: &BindRef<'_>) {
        if (1..=TRACKED_MAX).contains(&index) {
            if self.values.len() < index {
                // Earlier parameters are NULL until they are bound.
                self.values.resize(index, Value::Null);
            }
            self.values[index - 1] = Value::of(value);
        }
    }

    /// Clears a parameter after a run, lazily if it is an integer. Returns whether it must be set to NULL now.
    pub(super) fn clear(&mut self, index: usize) -> bool {
        match index.checked_sub(1).and_then(|at| self.values.get_mut(at)) {
            Some(Value::Null | Value::Stale(_)) => false,
            Some(value @ Value::Other) => {
                *value = Value::Null;
                true
            }
            Some(value @ Value::Integer(_)) => {
                if let Value::Integer(integer) = *value {
                    *value = Value::Stale(integer);
                    self.has_stale = true;
                }
                false
            }
            None => true,
        }
    }

    /// Called before a run. Returns the parameters that still hold a stale integer and must be set to NULL.
    pub(super) fn take_stale(&mut self) -> Vec<usize> {
        if !std::mem::take(&mut self.has_stale) {
            return Vec::new();
        }
        let mut stale = Vec::new();
        for (value, index) in self.values.iter_mut().zip(1..) {
            if let Value::Stale(_) = value {
                *value = Value::Null;
                stale.push(index);
            }
        }
        stale
    }
}
