//! Bugs planted on purpose, so that simulation and crash enumeration can show that they would find them. A crate that has
//! some names them with [`planted_bugs!`](crate::planted_bugs) and has a feature `planted`, which nothing that ships turns
//! on. With it one bug can be chosen at run time; without it every question is answered "no" when the program is compiled.

/// Makes `Bug`, `planted(Bug)` and, with the feature `planted`, `plant(Option<Bug>)`. A line is a bug, with its doc and the
/// name it is asked for by.
#[macro_export]
macro_rules! planted_bugs {
    ($($(#[doc = $doc:literal])* $name:ident, $text:literal;)*) => {
        /// One planted bug.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Bug {
            $($(#[doc = $doc])* $name,)*
        }

        impl Bug {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// The name it is asked for by.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                }
            }
        }

        #[cfg(all(feature = "planted", not(test)))]
        static CHOSEN: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(u32::MAX);

        /// Chooses the bug of this process, or none.
        #[cfg(all(feature = "planted", not(test)))]
        pub fn plant(bug: Option<Bug>) {
            CHOSEN.store(bug.map_or(u32::MAX, |bug| bug as u32), std::sync::atomic::Ordering::Relaxed);
        }

        #[cfg(all(feature = "planted", not(test)))]
        pub(crate) fn planted(bug: Bug) -> bool {
            CHOSEN.load(std::sync::atomic::Ordering::Relaxed) == bug as u32
        }

        // The tests of a crate run beside one another: each has its own choice.
        #[cfg(all(feature = "planted", test))]
        thread_local! {
            static CHOSEN: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
        }

        /// Chooses the bug of this thread, or none.
        #[cfg(all(feature = "planted", test))]
        pub fn plant(bug: Option<Bug>) {
            CHOSEN.set(bug);
        }

        #[cfg(all(feature = "planted", test))]
        pub(crate) fn planted(bug: Bug) -> bool {
            CHOSEN.get() == Some(bug)
        }

        #[cfg(not(feature = "planted"))]
        pub(crate) const fn planted(_: Bug) -> bool {
            false
        }
    };
}
