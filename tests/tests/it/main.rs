//! The quick end-to-end tests, and checks of the repository. The other federations with the
//! embedded Kubernetes are in `system/federations`.

mod bad_input;
mod features;
mod layers;
mod manual;
mod stored;
