//! A macro that defines a struct of counters which can be summed across simulation runs.

/// Defines a struct of counters.
macro_rules! counts {
    ($(#[$outer:meta])* pub struct $name:ident { $($(#[$inner:meta])* pub $field:ident,)* }) => {
        $(#[$outer])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct $name { $($(#[$inner])* pub $field: u64,)* }

        impl $name {
            /// Adds another run's numbers.
            pub fn add(&mut self, other: &Self) {
                $(self.$field = self.$field.wrapping_add(other.$field);)*
            }
        }
    };
}

pub(crate) use counts;
