//! What the crates need to define their metrics.

use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

/// A single label that has a small, fixed set of values.
pub type Label = [(&'static str, &'static str); 1];

/// Declares a struct of metrics together with its `register` function, so that each metric is
/// written only once.
///
/// Each metric has the form `field: Type = "name" in Unit, "help", value`. The unit and the value
/// are optional. Any other fields follow after `with`.
#[macro_export]
macro_rules! metrics {
    (@value $type:ty) => { <$type>::default() };
    (@value $type:ty, $value:expr) => { $value };
    (
        $(#[$attribute:meta])*
        pub struct $struct:ident {
            $($vis:vis $field:ident: $type:ty = $name:literal $(in $unit:ident)?, $help:literal $(, $value:expr)?;)*
        }
        $(with |$registry:pat_param| {
            $($(#[$doc:meta])* pub $other:ident: $other_type:ty = $other_value:expr;)*
        })?
    ) => {
        $(#[$attribute])*
        pub struct $struct {
            $(#[doc = $help] $vis $field: $type,)*
            $($($(#[$doc])* pub $other: $other_type,)*)?
        }

        impl $struct {
            pub fn register(registry: &mut prometheus_client::registry::Registry) -> Self {
                $(
                    let $field = $crate::metrics!(@value $type $(, $value)?);
                    match [$(prometheus_client::registry::Unit::$unit)?].into_iter().next() {
                        Some(unit) => registry.register_with_unit($name, $help, unit, $field.clone()),
                        None => registry.register($name, $help, $field.clone()),
                    }
                )*
                $(let $registry = registry; $(let $other = $other_value;)*)?
                Self { $($field,)* $($($other,)*)? }
            }
        }
    };
}

/// Returns a histogram whose first bucket ends at `first`. Each later bucket's upper bound is twice
/// the previous one.
#[must_use]
pub fn histogram(first: f64, buckets: u16) -> Histogram {
    Histogram::new(exponential_buckets(first, 2.0, buckets))
}
