// Package doctor diagnoses why isthmus does not work on a host, even if the plugin is not running.
//
// [Collector.Gather] collects facts from the plugin, its process, Docker, the kernel and the file system. [Examine] evaluates
// those facts without any I/O. Problems that the plugin detects itself are taken from its status instead of being checked again.
// Gathering changes nothing on the host, and does not make the kernel load a module.
//
// [Collector.Bundle] writes the collected information to an archive for bug reports, with the host's secrets removed.
package doctor
