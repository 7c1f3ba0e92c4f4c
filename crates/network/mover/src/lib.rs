//! The mover: copies the volumes of an application to another site, from a pod at each end.

pub mod control;
