//! Parses a transaction of the `append` workload from its history lines. Only acknowledged
//! transactions keep their reads, because any other transaction may have read data that was never
//! committed.

use serde_json::Value;

use crate::call::Call;
use crate::history::{Epoch, Kind, Op};

/// The name of a list.
pub(super) type Key = i64;
/// A member of a list. Each one is sent to its list once.
pub(super) type Element = i64;

/// One statement.
#[derive(Debug)]
pub(super) enum Step {
    Append(Key, Element),
    Read(Key, Vec<Element>),
}

#[derive(Debug)]
pub(super) struct Txn<'a> {
    pub call: Call<'a>,
    pub steps: Vec<Step>,
}

impl<'a> Txn<'a> {
    /// `None`: the value is not a list of statements.
    pub fn parse(call: Call<'a>) -> Option<Self> {
        let is_ok = call.outcome() == Kind::Ok;
        let mut steps = Vec::new();
        for step in if is_ok { call.end } else { call.invoke }.value.as_array()? {
            let [verb, key, value] = step.as_array()?.as_slice() else { return None };
            let key = key.as_i64()?;
            steps.push(match (verb.as_str()?, value) {
                ("append", element) => Step::Append(key, element.as_i64()?),
                ("r", _) if !is_ok => continue,
                ("r", Value::Null) => Step::Read(key, Vec::new()),
                ("r", Value::Array(list)) => {
                    Step::Read(key, list.iter().map(Value::as_i64).collect::<Option<_>>()?)
                }
                _ => return None,
            });
        }
        Some(Self { call, steps })
    }

    pub fn is_ok(&self) -> bool {
        self.call.outcome() == Kind::Ok
    }

    /// Whether it is one of the reads at the end of the run.
    pub fn is_last(&self) -> bool {
        self.is_ok() && (self.call.end.last || self.call.invoke.last)
    }

    pub fn wrote(&self) -> bool {
        self.appends().next().is_some()
    }

    pub fn epoch(&self) -> Option<Epoch> {
        self.call.end.epoch
    }

    pub fn appends(&self) -> impl Iterator<Item = (Key, Element)> {
        self.steps.iter().filter_map(|step| match step {
            Step::Append(key, element) => Some((*key, *element)),
            Step::Read(..) => None,
        })
    }

    pub fn reads(&self) -> impl Iterator<Item = (Key, &[Element])> {
        self.steps.iter().filter_map(|step| match step {
            Step::Read(key, list) => Some((*key, list.as_slice())),
            Step::Append(..) => None,
        })
    }
}

/// Whether a line acknowledges a transaction of `append` that wrote.
pub fn is_write(op: &Op) -> bool {
    let wrote = |steps: &Vec<Value>| steps.iter().any(|step| step[0] == "append");
    op.kind == Kind::Ok && op.f == "txn" && op.value.as_array().is_some_and(wrote)
}

/// The acknowledged transactions that wrote.
pub(crate) fn writes<'a>(calls: &[Call<'a>]) -> Vec<Call<'a>> {
    calls.iter().filter(|call| is_write(call.end)).copied().collect()
}
