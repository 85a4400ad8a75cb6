//! Injected bugs, which show that the simulation and the crash tests detect real ones. A crate declares its bugs with
//! [`planted_bugs!`](crate::planted_bugs) and has a `planted` feature, which release builds never enable. With the feature,
//! one bug can be selected at run time. Without it, every check is the constant `false`.

/// Defines `Bug`, `planted(Bug)` and, with the `planted` feature, `plant(Option<Bug>)`. Each line declares one bug, with its
/// doc comment and the name that selects it.
#[macro_export]
macro_rules! planted_bugs {
    ($($(#[doc = $doc:literal])* $name:ident, $text:literal;)*) => {
        /// A bug that can be injected.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Bug {
            $($(#[doc = $doc])* $name,)*
        }

        impl Bug {
            /// Every bug of this crate.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// The name that selects the bug.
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

        // A crate's tests run in parallel, so each thread selects its own bug.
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
