//! Reports the errors of the configuration file with their line numbers.

use std::sync::Arc;

use ipnet::IpNet;
use serde_saphyr::Spanned;

use crate::{Diagnostics, SourceLocation, rules::ValidationError};

/// Records the validation errors of one entry of the configuration file, such as a service, with
/// their line numbers.
pub(super) struct ConfigEntryDiagnostics<'a> {
    pub(super) file: &'a Arc<str>,
    pub(super) object_name: &'a str,
    pub(super) diagnostics: &'a mut Diagnostics,
}

impl ConfigEntryDiagnostics<'_> {
    pub(super) fn ok_or_report<T, R>(
        &mut self,
        spanned: &Spanned<T>,
        result: Result<R, ValidationError>,
    ) -> Option<R> {
        let origin = SourceLocation::at_line(self.file, spanned.referenced.line());
        self.diagnostics
            .reporter_for(&origin, self.object_name)
            .ok_or_report(result)
    }

    pub(super) fn warn_if_no_host_can_use<T>(&mut self, spanned: &Spanned<T>, address: IpNet) {
        let origin = SourceLocation::at_line(self.file, spanned.referenced.line());
        self.diagnostics
            .warn_if_no_host_can_use(&origin, self.object_name, address);
    }
}
