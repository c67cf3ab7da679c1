module billing

go 1.26

require (
	github.com/oapi-codegen/runtime v1.10.1
	github.com/ogen-go/ogen v1.27.0
	gopkg.in/validator.v2 v2.0.1
)
