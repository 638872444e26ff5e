package embed

// ConfigFile is what a --config-file is read into.
var ConfigFile any = configYAML{}
