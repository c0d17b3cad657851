//! Gives a replay the same typed input as the first attempt, although a default may be the time or a
//! random value.

use serde_json::Value;

/// The path of a field, as names and indexes, and the value that the field got.
pub type FilledDefault = (Vec<Value>, Value);

/// Returns the fields that the decoded input has when it is `written` as JSON, and that the client
/// has not `sent`.
pub fn filled_defaults(sent: &Value, written: &Value) -> Vec<FilledDefault> {
    let mut defaults = Vec::new();
    add_defaults(sent, written, &[], &mut defaults);
    defaults
}

fn add_defaults(sent: &Value, written: &Value, path: &[Value], defaults: &mut Vec<FilledDefault>) {
    let path_to = |segment: Value| [path, &[segment]].concat();
    match (sent, written) {
        (Value::Object(sent), Value::Object(written)) => {
            for (name, value) in written {
                let path = path_to(name.as_str().into());
                match sent.get(name) {
                    Some(sent) => add_defaults(sent, value, &path, defaults),
                    None if value.is_null() => {}
                    None => defaults.push((path, value.clone())),
                }
            }
        }
        (Value::Array(sent), Value::Array(written)) if sent.len() == written.len() => {
            for (index, (sent, item)) in sent.iter().zip(written).enumerate() {
                add_defaults(sent, item, &path_to(index.into()), defaults);
            }
        }
        _ => {}
    }
}

/// Adds a default to the value that the client has sent. Returns `None` if the path does not fit.
pub fn fill_default(sent: &mut Value, (path, default): &FilledDefault) -> Option<()> {
    let (name, parents) = path.split_last()?;
    let mut container = sent;
    for parent in parents {
        container = match parent.as_u64() {
            Some(index) => container.get_mut(usize::try_from(index).ok()?)?,
            None => container.get_mut(parent.as_str()?)?,
        };
    }

    let fields = container.as_object_mut()?;
    fields.insert(name.as_str()?.to_owned(), default.clone());
    Some(())
}
