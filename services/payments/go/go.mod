module payments

go 1.25
